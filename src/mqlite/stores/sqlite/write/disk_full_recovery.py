"""Decides what the writer does when the disk is full: which space to free, and whether to retry."""

from __future__ import annotations

from typing import Final, Protocol

from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.write.space_guard import GrowthRefused
from mqlite.stores.sqlite.write.wal_tracker import WalTracker

_MAX_ATTEMPTS: Final = 8
"""How many times an operation is attempted on a full disk. One retry is not enough, because other
processes may take the space that was freed for it."""


class SpaceReclaimer(Protocol):
    """Frees disk space. `DiskSpaceManager` implements this for a database file."""

    def free_disk_space(self, *, for_send: bool) -> bool:
        """Runs a checkpoint. Also releases the reserve, unless the space is wanted for a send.
        Returns whether the failed operation is worth retrying."""

    def truncate_wal_to_free_space(self) -> bool:
        """Truncates the WAL, and returns whether that freed any space."""


class DiskFullRecovery:
    """Frees space for the writer. The caller must have sole use of the writer connection."""

    def __init__(self, reserve: DiskReserve, wal: WalTracker) -> None:
        self.reclaimer: SpaceReclaimer | None = None
        """None for a database in memory."""
        self._reserve = reserve
        self._wal = wal

    def checkpoint(self) -> None:
        """Runs a checkpoint, and measures the free space."""
        if self.reclaimer is not None:
            self.reclaimer.free_disk_space(for_send=True)  # as for a send, keep the reserve

    def recover(self, error: BaseException, *, is_send: bool, failed_attempts: int) -> bool:
        """Frees space after a "disk full" error. Returns whether to retry the operation."""
        if self.reclaimer is None:
            return False
        is_first_failure = failed_attempts == 1
        has_attempts_left = failed_attempts < _MAX_ATTEMPTS
        if is_first_failure:
            # The WAL may hold commits from before this process opened the database, which this
            # process has not counted. So assume that a checkpoint has something to copy.
            self._wal.assume_uncopied_commits()
        if isinstance(error, GrowthRefused):
            # mqlite itself refused the commit, to protect the space that must stay free. So keep
            # the reserve. The first retry needs only a checkpoint. Further retries happen only if
            # truncating the WAL frees space.
            self.checkpoint()
            return is_first_failure or (
                has_attempts_left and self.reclaimer.truncate_wal_to_free_space()
            )
        # SQLite ran out of space.
        if has_attempts_left and self.reclaimer.free_disk_space(for_send=is_send):
            return True
        # Give up. The failed attempt may have grown the WAL into the space that the reserve
        # released. Truncate the WAL in that case, so that the reserve can be restored.
        if not is_send and not self._reserve.fits_on_disk:
            self.reclaimer.truncate_wal_to_free_space()
        return False
