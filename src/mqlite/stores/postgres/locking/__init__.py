"""The locks that let many transactions write to the same queues concurrently."""
