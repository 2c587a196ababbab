"""Logs that calls with different inherited properties share a unique job."""

from __future__ import annotations

from typing import Final

from mqlite.runtime.safe_logging import get_logger
from mqlite.runtime.single_warnings import SingleWarnings

tasks_with_shared_jobs: Final = SingleWarnings(max_keys=1000)
"""The tasks that this process has logged. It has a limit, because a broker's clients name them."""


def log_shared_job(task: str, description: str) -> None:
    if tasks_with_shared_jobs.is_first(hash(task)):  # A name can be long, and its hash is not.
        get_logger("mqlite").warning("%s", description)
