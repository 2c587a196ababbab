"""`mqlite worker`: a supervisor that claims, renews and settles, and child processes that run
handlers.

- `supervise` runs the dispatcher, with one executor (`pool`) for each of `--processes`.
- `monitor` starts, checks and ends a pool's children. `children` and `child_state` hold their
  state, and `processes` has the platform code.
- `crashes` decides what happens to the jobs of a child that died.
- `child` runs the handlers in a child process.

The two sides exchange the messages in `protocol`, and share the memory in `slots`.
"""
