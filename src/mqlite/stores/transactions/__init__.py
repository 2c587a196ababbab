"""The code that all backends share for transactions that callers hold open."""
