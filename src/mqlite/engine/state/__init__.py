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
        "job_dependents",
        "job_ending",
        "job_limits",
        "job_phases",
        "job_retention",
        "job_state",
        "lease_expiry",
        "lease_release",
        "lease_tokens",
        "receipts",
        "removal",
        "retries",
        "slot_changes",
        "slot_queries",
        "standbys",
        "stored_values",
        "superseded",
        "text_truncation",
        "ttl_expiry",
        "waits",
        "workflows",
    )
