"""Cron schedules and their runs."""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(
        __name__, "intervals", "run_counts", "run_history", "runs", "schedules"
    )
