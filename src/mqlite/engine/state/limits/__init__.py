"""Concurrency and rate limits of jobs: which jobs get a slot to run, and when it is freed."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__,
        "admission",
        "entry_positions",
        "job_limits",
        "slot_changes",
        "slot_queries",
        "standbys",
    )
