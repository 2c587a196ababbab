"""Operations on jobs: enqueue, query, cancel and retry."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "checkpoints",
        "job_arguments",
        "job_enqueueing",
        "job_retry",
        "job_search",
        "job_tracking",
        "parking",
    )
