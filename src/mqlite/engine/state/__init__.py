"""State changes that several operations share: ordering, expiry, retries, removal and job state."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "admission",
        "canceled_steps",
        "dedup",
        "delayed",
        "failure_history",
        "finished",
        "follow_up_runner",
        "job_limits",
        "job_retention",
        "job_state",
        "lease_expiry",
        "receipts",
        "removal",
        "retries",
        "standbys",
        "stored_values",
        "superseded",
        "ttl_expiry",
        "waits",
        "workflows",
    )
