"""State changes of jobs: their phases, their end, and the jobs that depend on them.

A job changes in the same transactions as its message, and a message without a `job_id` costs no
extra statement. A job that waits for other jobs or a slot has its message deferred, so no claim
reads it.
"""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "cancel_calls",
        "canceled_dependents",
        "canceled_runs",
        "failure_calls",
        "job_dependents",
        "job_ending",
        "job_notes",
        "held_jobs",
        "job_phases",
        "job_propagation",
        "job_properties",
        "job_retention",
        "stored_events",
        "waits",
        "workflows",
    )
