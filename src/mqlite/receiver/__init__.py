"""The hands-off consumer: it claims, renews leases and settles; handlers do the work.

From the outside in:

- `receivers` is what `mq.receiver` returns, by `options`. `workers` are declared by `mq.worker`, with
  their `schedules`. `stopping` ends several runs together.
- `running` is one run. `polling` (claims), `handlers`, `leases` (also for `mq.keeping`),
  `cancellations` and `settling` each have threads of their own, and share `inflight`.
- `claims` is one delivery, `payloads` what handlers are called with, `outcomes` what they answer,
  `reports` what the user is told, and `waiting` which failures pass, and until when.
- `calling` is the sender's side of `mq.call`, `replies` the handler's.
"""
