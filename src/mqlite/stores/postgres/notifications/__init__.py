"""How the processes of one database wake each other.

A notification's payload is a comma-separated list of *wake codes*. Each names the id of a queue or
signal. The code "7" wakes one receiver of queue 7, and "-7" wakes all waiters on the id 7. For
`contention.py`, "?7" requests announcements for queue 7, and "=7" is one.
"""
