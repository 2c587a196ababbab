"""Operations on jobs: enqueue, query, cancel, retry, and save or resume their progress."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "cancel_call_enqueueing",
        "cancel_call_storing",
        "checkpoint_listing",
        "checkpoints",
        "job_arguments",
        "job_enqueueing",
        "job_history",
        "job_events",
        "job_retry",
        "job_search",
        "job_selection",
        "job_signals",
        "job_tracking",
        "job_updates",
        "parking",
        "unique_jobs",
    )
