"""Checkpoints, vacuum and other periodic work on a file."""
