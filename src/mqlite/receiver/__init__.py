"""The managed consumer: it claims, renews leases and settles; handlers do the work.

- `frontend` is what applications call, with `options` and `schedules`.
- `dispatcher` claims, renews and settles for any number of queues, each with its lane (`lanes`).
- An `executor` runs the handlers: `handlers` in this process, `mqlite.supervisor` in children. `attempts` is
  one call, by its `routes` and `payloads`; `outcomes` is what it decides, and `replies` what a caller gets.
- `claims` is one delivery, `reports` the log and counters, and `backoff` the retry rules.
"""
