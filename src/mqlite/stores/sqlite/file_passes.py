"""Lists the maintenance passes that only a SQLite file needs."""

from __future__ import annotations

from typing import Final

from mqlite.engine.operations import MaintenancePass
from mqlite.stores.sqlite.maintenance.checkpoint_schedule import CheckpointSchedule
from mqlite.stores.sqlite.maintenance.disk_space import DiskSpaceManager
from mqlite.stores.sqlite.maintenance.free_pages import FreePages
from mqlite.stores.sqlite.transactions.explicit import SqliteTransactionFactory

CHECKPOINT_PASS: Final = "checkpoint"
RESTORE_RESERVE_PASS: Final = "reserve"
"""The name of the pass that sets disk space aside, for consumers to use when the disk is full."""

_SECOND_MS: Final = 1_000
_MINUTE_MS: Final = 60_000


def file_passes(
    transactions: SqliteTransactionFactory,
    free_pages: FreePages,
    disk_space: DiskSpaceManager,
    checkpoint_schedule: CheckpointSchedule,
) -> list[MaintenancePass]:
    return [
        MaintenancePass("transactions", _SECOND_MS, transactions.warn_if_open_too_long),
        MaintenancePass("reclaim", _MINUTE_MS, free_pages.reclaim_if_due),
        MaintenancePass(RESTORE_RESERVE_PASS, _SECOND_MS, disk_space.restore_reserve),
        MaintenancePass(CHECKPOINT_PASS, _SECOND_MS, checkpoint_schedule.checkpoint_if_due),
    ]
