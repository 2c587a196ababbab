"""The parts of the receiver that applications call.

- `receivers` has the classes that `mq.receiver` returns.
- `workers` is the registry of handlers. `declared` wraps each handler, and `lifecycle_hooks` holds
  the registry's hooks.
- `shutdown` stops a dispatcher on a signal.
- `request_reply` is the sender's side of `mq.call`.
"""
