"""`mqlite worker` runs as a supervisor process, which receives messages, renews their leases and
stores their outcomes, and as child processes, which run the handlers.

In the supervisor:

- `supervise` has the entry points. It creates one `pool` for each of `--processes`.
- `pool` decides which child runs which messages.
- `monitor` starts and reaps a pool's children, with the help of `child_reports` and
  `health_checks`.
- `crash_recovery` deals with the jobs of a child that has died, with the help of `crashes` and
  `interrupted_jobs`.

In a child, `child` runs the handlers, and `left_work` tracks what they start. The two sides
exchange the frames in `protocol` over a socket, and share the memory in `slots`.

The modules use the terms of `mqlite.receiver`, and these:

- A *pool* sends new batches to its *main* child. It may also have *isolated* children, which run
  one suspect batch at a time, and *retired* children, which only finish their last jobs.
- An `Assignment` tracks a batch that was sent to a child, until the child reports its outcomes. The
  pool passes those to the dispatcher.
- A *slot* is a batch's small record in shared memory. Frames identify a batch by its `slot_index`.
"""
