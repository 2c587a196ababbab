"""Logs that a migration is running, and that it has changed an existing database."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from logging import Logger
from time import monotonic
from typing import Final

from mqlite.engine.migrations import Ledger, Migration
from mqlite.runtime.threads import new_daemon_thread

_FIRST_REPORT_S: Final = 1.0
_REPORT_INTERVAL_S: Final = 5.0


@contextmanager
def reported(ledger: Ledger, database_name: object, logger: Logger) -> Iterator[None]:
    """Surrounds the migration of a database that had this ledger. The reports come from a thread,
    because one statement can take most of the time."""
    if not (ledger.applied and ledger.pending):
        yield
        return
    has_ended, started = threading.Event(), monotonic()

    def report() -> None:
        wait_s = _FIRST_REPORT_S
        while not has_ended.wait(wait_s):
            logger.warning(
                "still upgrading %s after %.0f s; it is safe to interrupt this and start again",
                database_name,
                monotonic() - started,
            )
            wait_s = _REPORT_INTERVAL_S

    thread = new_daemon_thread(report, "mqlite-migration")
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def warn_if_upgraded(applied: Sequence[Migration], database_name: object, logger: Logger) -> None:
    if applied and applied[0].version > 1:  # A new database starts with migration 1.
        logger.warning(
            "%s was upgraded from migration %d to %d: earlier versions cannot use it",
            database_name,
            applied[0].version - 1,
            applied[-1].version,
        )
