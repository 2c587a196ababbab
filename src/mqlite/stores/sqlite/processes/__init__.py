"""What processes that have the same file open know of each other.

The database is the authority. Everything here is a lock or a hint: no process serves another, and
losing any of it loses no message.
"""
