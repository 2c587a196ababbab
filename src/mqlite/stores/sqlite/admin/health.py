"""Collects the health data of a SQLite store, for its status and metrics.

That is whether the database responds, how large it is, how busy its connections are, and what an
operator should be warned about.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any, Final

from mqlite.errors import Unavailable
from mqlite.observation.schema import Pool
from mqlite.observation.storage import StorageMeter
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.stores.backlog import Backlog
from mqlite.stores.sqlite.connection import FREE_SPACE_WARNING_BYTES, read_pragma
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.location import SqliteLocation, bytes_on_disk
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.reader import Reader
from mqlite.stores.sqlite.transactions.explicit import SqliteTransaction
from mqlite.stores.sqlite.wal_reset_bug import WAL_RESET_WARNING, WalResetBugMonitor
from mqlite.stores.sqlite.write.writer import Writer
from mqlite.stores.store import HealthProbe

PROBE_WAIT_S: Final = 1.0
"""The timeout for getting a connection. It is short because a metrics scrape is abandoned after 10
seconds, and has already spent part of that time on counting messages."""


def probe_health(
    with_connection: Callable[[Callable[[sqlite3.Connection], Any]], Any],
    path: Path | None,
    file_monitor: FilePresenceMonitor,
    disk_reserve: DiskReserve,
    checkpointer: Checkpointer | None,
    meter: StorageMeter,
) -> HealthProbe:
    """Times a trivial read, and collects the file sizes. `with_connection` calls a function with a
    connection."""
    free_pages: int | None = None
    ping_s: float | None = None
    started = perf_counter()
    try:
        free_pages = with_connection(partial(read_pragma, name="freelist_count"))
    except Unavailable as error:
        meter.record_failure("read", "probe", started, error)
    else:
        meter.record_success("read", started)
        ping_s = perf_counter() - started
    file_bytes = _database_bytes(path)
    wal_bytes = None if checkpointer is None or file_bytes is None else checkpointer.wal_bytes()
    return HealthProbe(
        ping_s=ping_s,
        free_pages=free_pages,
        file_bytes=file_bytes,
        wal_bytes=wal_bytes,
        is_at_original_location=not file_monitor.problem,
        sends_refused=disk_reserve.refuses_sends,
    )


def _database_bytes(path: Path | None) -> int | None:
    """Returns the bytes on disk, or None if the database is in memory or its file is gone."""
    try:
        return bytes_on_disk(path) if path is not None and path.exists() else None
    except OSError as error:
        reraise_if_interrupt(error)
        return None


def pool_stats(
    backlog: Backlog, writer: Writer, readers: Sequence[Reader], checkpointer: Checkpointer | None
) -> Pool:
    connections = 1 + len(readers)  # 1 is the writer's
    if checkpointer is not None:
        connections += 1
    in_use = int(writer.is_busy) + sum(reader.busy for reader in readers)
    return Pool(
        max_open=connections,
        open=connections,
        in_use=in_use,
        idle=connections - in_use,
        waits=backlog.wait_count,
        wait_duration_seconds=backlog.waited_s,
    )


def collect_warnings(
    probe: HealthProbe,
    pragmas: Mapping[str, Any],
    location: SqliteLocation,
    file_monitor: FilePresenceMonitor,
    disk_reserve: DiskReserve,
    latest_transaction: SqliteTransaction | None,
    wal_reset_bug_monitor: WalResetBugMonitor,
) -> list[str]:
    """Returns the problems that an operator should know about.

    `latest_transaction` is the application's most recent `mq.transaction()`, if any.
    """
    problems = []
    free_bytes = (probe.free_pages or 0) * int(pragmas["page_size"])
    if free_bytes >= FREE_SPACE_WARNING_BYTES and not pragmas["auto_vacuum"]:
        problems.append(
            f"{free_bytes // 2**20} MiB of the file are free, but it does not shrink, because it "
            "had tables before this queue. 'mqlite vacuum --full' releases the space and "
            "enables automatic shrinking"
        )
    if file_monitor.problem:
        problems.append(f"{location} is not where it was opened: {file_monitor.problem}")
    if disk_reserve.refuses_sends:
        problems.append(
            "the disk is full: sends are refused, and the remaining space is reserved for consumers"
        )
    if disk_reserve.creation_error:
        problems.append(f"no disk space is reserved for consumers: {disk_reserve.creation_error}")
    if latest_transaction is not None and latest_transaction.is_open_too_long:
        problems.append(
            f"a transaction has been open for {latest_transaction.open_for_s:.1f} s; nothing else "
            "can be written"
        )
    if wal_reset_bug_monitor.has_warned:
        problems.append(WAL_RESET_WARNING)
    return problems
