"""The dispatcher (`run_loop`).

`claiming` (by `polling`, when `readiness` says so), `lease_renewal`, `cancellations`, `skipped_runs` and
`settling` have their own threads, and share `inflight`.
"""
