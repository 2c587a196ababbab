"""Enqueues a new job from a finished one."""
