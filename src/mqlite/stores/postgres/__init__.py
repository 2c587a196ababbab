"""A queue in a PostgreSQL database, for any number of processes and machines.

Other processes may be running, so opening the database reclaims no leases.

Each process caches names and settings. One row counts their changes, and each operation that uses a
name checks that row. An operation that changes names restarts if the count has moved.
"""
