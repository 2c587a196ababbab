"""`mqlite worker` runs as a supervisor process, which receives messages, renews their leases and
stores their outcomes, and as child processes, which run the handlers.

In the supervisor:

- `supervise` has the entry points. It creates one `pool` for each of `--processes`.
- `pool` decides which child runs which messages.
- `monitor` starts and reaps a pool's children, with the help of `child_reports` and
  `health_checks`.
- `crash_recovery` deals with the jobs of a child that has died, with the help of `crashes` and
  `interrupted_jobs`.

In a child, `child` runs the handlers. The two sides exchange the frames in `protocol` over a
socket, and share the memory in `slots`.
"""
