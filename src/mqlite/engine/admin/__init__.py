"""Administration of queues, topics and access keys, and counts over all queues."""
