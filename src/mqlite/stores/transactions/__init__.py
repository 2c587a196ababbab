"""What all backends share for the transactions that callers hold open."""
