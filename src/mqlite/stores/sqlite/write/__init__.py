"""The write path: the one connection that writes, the mutex that guards it, and group commit."""
