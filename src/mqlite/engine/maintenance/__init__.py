"""Background passes that expire, retain and clean up."""
