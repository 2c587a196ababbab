"""Health probes: whether the store responds, how large it is, and how many callers wait."""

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
from mqlite.stores.backlog import Backlog
from mqlite.stores.sqlite.connection import FREE_SPACE_WARNING_BYTES, LOG_RESET_WARNING, read_pragma
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.location import SqliteLocation, bytes_on_disk
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.reader import Reader
from mqlite.stores.sqlite.transactions.explicit import SqliteTransaction
from mqlite.stores.sqlite.write.writer import Writer
from mqlite.stores.store import HealthProbe

PROBE_WAIT_S: Final = 1.0
"""The timeout for getting a connection. It is short because a metrics scrape is abandoned after 10
seconds, and has already spent part of that time on counting messages."""


def probe_health(
    with_connection: Callable[[Callable[[sqlite3.Connection], Any]], Any],
    path: Path | None,
    presence: FilePresenceMonitor,
    reserve: DiskReserve,
    checkpointer: Checkpointer | None,
    meter: StorageMeter,
) -> HealthProbe:
    """Times a trivial read, and collects the file sizes.

    `with_connection` calls a function with a connection. `presence` knows whether the file was
    moved, and `reserve` whether the disk is so full that sends are refused.
    """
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
    size = _size(path)
    log_bytes = None if checkpointer is None or size is None else checkpointer.log_bytes()
    # The last two fields are `in_place` and `sends_refused`.
    return HealthProbe(
        ping_s, free_pages, size, log_bytes, not presence.problem, reserve.refuses_sends
    )


def _size(path: Path | None) -> int | None:
    """Returns the bytes on disk, or None if the database is in memory or its file is gone."""
    try:
        return bytes_on_disk(path) if path is not None and path.exists() else None
    except OSError:
        return None


def pool_stats(
    backlog: Backlog, writer: Writer, readers: Sequence[Reader], checkpointer: Checkpointer | None
) -> Pool:
    """Returns the connection counts, and statistics on waits for the writer connection."""
    # The writer and the checkpointer have one connection each.
    connections = 1 + len(readers) + (checkpointer is not None)
    in_use = writer.is_busy + sum(reader.busy for reader in readers)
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
    presence: FilePresenceMonitor,
    reserve: DiskReserve,
    transaction: SqliteTransaction | None,
    *,
    reset_bug_risk: bool,
) -> list[str]:
    """Returns problems that an operator should know about, for the store's status.

    `transaction` is the one that the application holds open, if any. `reset_bug_risk` means that
    another connection's writes could trigger SQLite's WAL-reset bug.
    """
    problems = []
    free_bytes = (probe.free_pages or 0) * int(pragmas["page_size"])
    if free_bytes >= FREE_SPACE_WARNING_BYTES and not pragmas["auto_vacuum"]:
        problems.append(
            f"{free_bytes // 2**20} MiB of the file are free, but it does not shrink, because it "
            "had tables before this queue. 'mqlite vacuum --full' releases the space and "
            "enables automatic shrinking"
        )
    if presence.problem:
        problems.append(f"{location} is not where it was opened: {presence.problem}")
    if reserve.refuses_sends:
        problems.append(
            "the disk is full: sends are refused, and the remaining space is reserved for consumers"
        )
    if reserve.creation_error:
        problems.append(f"no disk space is reserved for consumers: {reserve.creation_error}")
    if transaction is not None and transaction.is_long:
        problems.append(
            f"a transaction has been open for {transaction.held_s:.1f} s; nothing else can be "
            "written"
        )
    if reset_bug_risk:
        problems.append(LOG_RESET_WARNING)
    return problems
