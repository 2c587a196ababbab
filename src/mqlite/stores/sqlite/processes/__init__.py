"""Coordination between the processes that have the same file open.

The database is the authority. Everything here is a lock or a hint: no process serves another, and
losing any of this state loses no message.
"""
