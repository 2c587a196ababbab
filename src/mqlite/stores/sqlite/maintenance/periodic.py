"""Does the periodic maintenance of a SQLite database's files.

`FileUpkeep` has three duties:

- It checks that the database file has not been moved or deleted.
- It runs checkpoints.
- It refills the reserve.

The store may have background threads for this work. If the store has none, the work runs *inline*:
an application's thread does the work just before its own database operation.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from time import monotonic
from typing import Final

from mqlite.errors import Unavailable
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.maintenance.checkpoints import CHECKPOINT_BYTES, Checkpointer
from mqlite.stores.sqlite.maintenance.disk_space import DiskSpaceManager
from mqlite.stores.sqlite.maintenance.wal_file import start_background_wal_sync
from mqlite.stores.sqlite.processes.coordinator import ProcessCoordinator
from mqlite.stores.sqlite.write.gil_contention import is_gil_contended

_INLINE_INTERVAL_S: Final = 0.05
"""The usual interval between calls of `run_inline`."""
_SLOW_INTERVAL_S: Final = 1.0
"""The interval for work that should run less often, such as refilling the reserve."""
_INLINE_CHECKPOINT_TIMEOUT_S: Final = 0.5
_INLINE_CHECKPOINT_BYTES: Final = CHECKPOINT_BYTES * 3 // 2
"""The WAL size at which an inline checkpoint starts. Background threads start theirs earlier, at
`CHECKPOINT_BYTES`. So if any process has such threads, the application is rarely delayed."""


class FileUpkeep:
    """The periodic work of one store. A database in memory has no `checkpointer` or `disk_space`,
    and needs no inline work."""

    def __init__(
        self,
        location: object,
        *,
        file_monitor: FilePresenceMonitor,
        coordinator: ProcessCoordinator,
        checkpointer: Checkpointer | None,
        disk_space: DiskSpaceManager | None,
        reserve: DiskReserve,
        hold_writer_connection: Callable[[float], AbstractContextManager[None]],
        wake_all_receivers: Callable[[], None],
        logger: logging.Logger,
    ) -> None:
        self.due_at = float("inf")
        """The monotonic time at which the store should next call `run_inline`: 0 for immediately,
        and infinity for never."""
        self._location = location
        self._file_monitor = file_monitor
        self._coordinator = coordinator
        self._checkpointer = checkpointer
        self._disk_space = disk_space
        self._hold_writer_connection = hold_writer_connection
        self._wake_all_receivers = wake_all_receivers
        self._logger = logger
        self._reserve = reserve
        self._runs_inline = False
        self._next_file_restore_at = monotonic() + _SLOW_INTERVAL_S
        """When next to recreate any deleted helper files, such as mqlite's lock files."""
        # Sends are refused when the disk is full. In that case, try to refill the reserve now.
        self._next_reserve_restore_at = 0 if reserve.refuses_sends else self._next_file_restore_at

    def set_inline(self, *, enabled: bool) -> None:
        self._runs_inline = enabled and self._checkpointer is not None
        self.due_at = 0 if self._runs_inline else float("inf")

    def check_wal_size(self) -> None:
        """Reacts to a growing WAL. The writing thread calls this after some of its commits, while
        it still holds the write connection.

        A checkpoint can enlarge the database file, so this method checks that the disk has space
        for that growth. If the WAL is too large, the method also schedules an inline checkpoint.
        """
        if self._checkpointer is None or self._disk_space is None:
            return
        self._disk_space.report_pending_growth()
        if self._runs_inline:
            # The application will have to wait for the next checkpoint. Syncing the WAL to disk
            # ahead of time makes that checkpoint shorter.
            start_background_wal_sync(self._checkpointer.wal_path)
            if self._checkpointer.is_checkpoint_urgent(_INLINE_CHECKPOINT_BYTES):
                self.due_at = 0

    def run_inline(self) -> None:
        """Does the periodic work on an application's thread. If the database is unavailable, the
        work is left for a later call."""
        started = monotonic()
        if self._checkpointer is None or self._disk_space is None or not self._runs_inline:
            self.due_at = float("inf")
            return
        self.due_at = started + _INLINE_INTERVAL_S
        with suppress(Unavailable):
            self.check_and_restore_files()
            # While other threads keep the GIL busy, every system call is slow, so check less often.
            check_was_slow = monotonic() - started > _INLINE_INTERVAL_S / 10
            if check_was_slow and is_gil_contended():
                self.due_at = monotonic() + _SLOW_INTERVAL_S
            if self._file_monitor.problem:  # the database was moved or deleted
                return
            if started >= self._next_reserve_restore_at:
                self._next_reserve_restore_at = started + _SLOW_INTERVAL_S
                # `restore_reserve` is a generator that works in steps. Run all of its steps.
                for _ in self._disk_space.restore_reserve():
                    pass
            if self._checkpointer.is_checkpoint_urgent(_INLINE_CHECKPOINT_BYTES):
                self._checkpointer.checkpoint(_INLINE_CHECKPOINT_TIMEOUT_S)

    def make_room_inline(self) -> bool:
        """Reclaims free pages after a send was refused, because a short process would end before the
        next periodic attempt. Returns whether the send should fit now."""
        if not self._runs_inline or (missing_bytes := self._reserve.missing_bytes_for_sends()) <= 0:
            return False
        needed_bytes = self._reserve.measure_send_budget_bytes() + missing_bytes
        self._next_reserve_restore_at = 0
        self.run_inline()
        return self._reserve.measure_send_budget_bytes() >= needed_bytes

    def check_and_restore_files(self) -> bool:
        """Returns whether the database file is still in place. If so, this also recreates any
        deleted helper files next to the database, such as mqlite's lock files."""
        self._file_monitor.inspect_files()
        if self._file_monitor.consume_problem_change():
            self._on_database_gone_or_back()
        if monotonic() >= self._next_file_restore_at and not self._file_monitor.problem:
            self._next_file_restore_at = monotonic() + _SLOW_INTERVAL_S
            self._coordinator.restore_companion_files()
        return not self._file_monitor.problem

    def _on_database_gone_or_back(self) -> None:
        """Logs that the database file has disappeared or returned. If the file has disappeared,
        this also wakes the waiting receivers, and empties the WAL."""
        if not self._file_monitor.problem:
            self._logger.warning("%s is back in its place, and in use again", self._location)
            return
        self._logger.error(
            "%s is not where it was opened: %s. All calls are refused until it is back, or the "
            "queue is reopened; see 'The database is gone' in docs/operations.md",
            self._location,
            self._file_monitor.problem,
        )
        self._wake_all_receivers()
        # Copy the WAL into the database file, which is still open, and then empty the WAL:
        # - A database file that was moved would otherwise lack the latest commits.
        # - If another file appears at the old path, SQLite would apply the WAL to the wrong file.
        if self._disk_space is not None:
            self._disk_space.empty_wal()
