"""One suite for every kind of handle and store; see `ways`."""
