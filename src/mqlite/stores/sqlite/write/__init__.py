"""The write path: the writer connection, its lock, and group commit."""
