"""Several processes that write to one file."""
