"""The periodic work that every process does for its SQLite file, with or without threads."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from time import monotonic
from typing import Final

from mqlite.errors import Unavailable
from mqlite.stores.sqlite.connection import BUSY_TIMEOUT_S
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.maintenance.checkpoints import CHECKPOINT_BYTES, Checkpointer
from mqlite.stores.sqlite.processes.membership import ProcessCoordinator
from mqlite.stores.sqlite.write.gil_contention import is_gil_contended
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

_EVERY_S: Final = 0.05
"""How often callers normally do the work."""
_SLOW_INTERVAL_S: Final = 1.0
"""The interval for the expensive checks, and for all checks while threads compete for the GIL."""
_CHECKPOINT_S: Final = 0.5
"""How long a caller's checkpoint waits for locks."""
_CALLER_CHECKPOINT_BYTES: Final = CHECKPOINT_BYTES * 3 // 2
"""The log size at which a caller checkpoints. It is above the maintenance thread's threshold, so
that a process with that thread does the work first, without delaying any caller."""


class FileUpkeep:
    """Checks that the files are in place, restores the disk space that is reserved for consumers,
    and runs checkpoints.

    In a process without background threads, *callers* do this work: the application's threads run
    it before their own operations. `exclusive` takes the writer lock, which guards this process's
    writer connection. `wake` wakes all receivers that wait in this process.
    """

    def __init__(
        self,
        location: object,
        presence: FilePresenceMonitor,
        membership: ProcessCoordinator,
        checkpointer: Checkpointer | None,
        reserve: DiskReserve,
        exclusive: Callable[[float], AbstractContextManager[None]],
        wake: Callable[[], None],
        logger: logging.Logger,
    ) -> None:
        self.due_at = float("inf")
        """When (monotonic) a caller should next call `run`. Infinite unless callers do the work."""
        self._location = location
        self._presence = presence
        self._membership = membership
        self._checkpointer = checkpointer
        self._reserve = reserve
        self._exclusive = exclusive
        self._wake = wake
        self._logger = logger
        self._run_by_callers = False
        # When to next recreate deleted *companion files* (mqlite's files next to the database), and
        # when to next refill the disk reserve. A reserve that is in use is refilled at once.
        self._restore_files_at = monotonic() + _SLOW_INTERVAL_S
        self._restore_reserve_at = 0 if reserve.refuses_sends else self._restore_files_at

    def set_run_by_callers(self, inline: bool) -> None:
        """If `inline` is true, callers do the work before their operations. A database in memory
        has no checkpointer, and needs no such work."""
        self._run_by_callers = inline and self._checkpointer is not None
        self.due_at = 0 if self._run_by_callers else float("inf")

    def check_wal_size(self) -> None:
        """Checks the size of the write-ahead log after many writes. Requires the writer lock."""
        if self._checkpointer is not None:
            self._checkpointer.report_pending_growth()
            if self._run_by_callers:
                self._checkpointer.start_background_log_sync()
                if self._checkpointer.is_checkpoint_urgent(_CALLER_CHECKPOINT_BYTES):
                    self.due_at = 0

    def run(self) -> None:
        """Does the work on a caller's thread. A failure is retried later, and is not raised."""
        started = monotonic()
        if self._checkpointer is None or not self._run_by_callers:
            self.due_at = float("inf")
            return
        self.due_at = started + _EVERY_S
        with suppress(Unavailable):
            self.check_and_restore_files()
            # If competition for the GIL made the check slow, repeat it less often.
            if monotonic() - started > _EVERY_S / 10 and is_gil_contended():
                self.due_at = monotonic() + _SLOW_INTERVAL_S
            if self._presence.problem:  # the database was moved or deleted
                return
            if started >= self._restore_reserve_at:
                self._restore_reserve_at = started + _SLOW_INTERVAL_S
                for _ in self._checkpointer.restore_reserve():  # run it, skipping its pauses
                    pass
            if self._checkpointer.is_checkpoint_urgent(_CALLER_CHECKPOINT_BYTES):
                self._checkpointer.checkpoint(_CHECKPOINT_S)

    def check_and_restore_files(self) -> bool:
        """Returns whether the database is still in place. Also recreates deleted companion
        files."""
        self._presence.inspect_files()
        if self._presence.consume_problem_change():
            self._on_presence_change()
        if monotonic() >= self._restore_files_at and not self._presence.problem:
            self._restore_files_at = monotonic() + _SLOW_INTERVAL_S
            self._membership.restore_companion_files()
        return not self._presence.problem

    def _on_presence_change(self) -> None:
        """Logs that the database has disappeared or returned. If it is gone, empties its log."""
        if not self._presence.problem:
            self._logger.warning("%s is back in its place, and in use again", self._location)
            return
        self._logger.error(
            "%s is not where it was opened: %s. All calls are refused until it is back, or the "
            "queue is reopened; see 'The database is gone' in docs/operations.md",
            self._location,
            self._presence.problem,
        )
        self._wake()
        # Copy acknowledged writes into the database, wherever it is now. The log must also not
        # remain next to a replacement file, because SQLite would apply it to that file.
        until = monotonic() + DEFAULT_LOCK_TIMEOUT_S
        while self._checkpointer is not None and monotonic() < until:
            with self._exclusive(until):
                if self._checkpointer.checkpoint_and_truncate_log():
                    return
            time.sleep(BUSY_TIMEOUT_S)
