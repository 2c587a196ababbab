"""The hands-off consumer: it claims, renews leases and settles; handlers do the work.

From the outside in:

- `receivers` is what `mq.receiver` returns, by `options`. `workers` are declared by `mq.worker`, with
  their `schedules`. `shutdown` ends several runs together.
- `run_loop` is one run. `polling` (claims), `handlers`, `lease_renewal` (also for `mq.keeping`),
  `cancellations` and `settling` each have threads of their own, and share `inflight`.
- `claims` is one delivery, `payloads` what handlers are called with, `outcomes` what they answer,
  `reports` what the user is told, and `backoff` which failures pass, and until when.
- `request_reply` is the sender's side of `mq.call`, `replies` the handler's.
"""
