"""`mqlite worker`: a supervisor that claims, renews and settles, and child processes that run handlers.

In the supervisor, `supervise` runs one dispatcher for each of `--processes`. Its executor is a `ChildPool` of
`children`, which `processes` starts and kills; `crashes` decides about the jobs of one that died. In a child,
`child` runs the handlers. The two sides exchange the messages of `protocol`, and share the memory of `slots`.
"""
