"""The managed consumer, which claims messages, renews their leases, calls handlers and settles.

- `frontend` has the API that applications call. `options` and `schedules` support it.
- `dispatcher` claims, renews and settles for any number of queues. `state` holds its state, and
  `deliveries` defines the messages that handlers receive.
- An executor runs the handlers: `handlers` in this process, `mqlite.supervisor` in child processes.
- `attempts` makes one handler call. `routes` selects the handler, `payloads` builds its arguments,
  `outcomes` interprets its result, and `replies` responds to the sender.
- `reports` logs and counts, and `backoff` has the retry rules.
"""
