"""Logs that calls with different inherited properties share a unique job."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from mqlite.runtime.safe_logging import get_logger
from mqlite.runtime.single_warnings import SingleWarnings

tasks_with_shared_jobs: Final = SingleWarnings(max_keys=1000)
"""The tasks that this process has logged. It has a limit, because a broker's clients name them."""


def log_shared_jobs(description_by_task: Mapping[str, str]) -> None:
    """Call this only after the commit. A log handler may write to the same database, and would wait
    for the enqueue's own write lock."""
    for task, description in description_by_task.items():
        if tasks_with_shared_jobs.is_first(hash(task)):  # A name can be long, and its hash is not.
            get_logger("mqlite").warning("%s", description)
