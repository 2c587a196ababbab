"""What applications call.

`receivers` is what `mq.receiver` returns. `workers` is the registry of `declared` handlers, with their
`lifecycle_hooks`. `shutdown` stops dispatchers on a signal. `request_reply` is the sender's side of `mq.call`.
"""
