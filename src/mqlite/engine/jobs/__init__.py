"""Operations on jobs: enqueue, query and cancel."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer

if not TYPE_CHECKING:
    __getattr__ = defer(__name__, "job_enqueueing", "job_search", "job_tracking")
