"""Helpers that know nothing of queues: signals, forks, threads, lazy imports, and safe text."""
