"""Transactions that callers hold open, on the queue's connection or their own."""
