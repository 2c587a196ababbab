"""State changes that several operations share: ordering, expiry, retries, removal and job state."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer

if not TYPE_CHECKING:
    __getattr__ = defer(
        __name__,
        "dedup",
        "delayed",
        "failure_history",
        "finished",
        "job_limits",
        "job_state",
        "lease_expiry",
        "receipts",
        "removal",
        "retries",
        "stored_values",
        "ttl_expiry",
    )
