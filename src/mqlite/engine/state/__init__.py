"""State changes that several operations share: ordering, expiry, retries, removal and job state."""
