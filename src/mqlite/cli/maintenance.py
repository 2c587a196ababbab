"""Commands for the whole database: status, vacuum, migrate, backup, copy and doctor."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import click
import msgspec

import mqlite
from mqlite.cli import streams
from mqlite.cli.command import (
    OneOf,
    command,
    flag,
    has_location_option,
    option,
    positional,
    session_command,
    with_location_options,
)
from mqlite.cli.connect import CommandContext, database_from_env, embedded_handle, read_env_var
from mqlite.cli.output import OUTPUT_FORMATS, Output, ProgressLine, format_value
from mqlite.cli.settings import CONFIG_OPTION, load_configuration
from mqlite.cli.streams import CommandError
from mqlite.stores.urls import is_server_url
from mqlite.wire.responses import BrokerStatus

_MIB: Final = 1024 * 1024
_SYNCHRONOUS: Final[dict[str | int, str]] = {0: "OFF", 1: "NORMAL", 2: "FULL", 3: "EXTRA"}
"""The names of the values of SQLite's `PRAGMA synchronous`."""
_DOCS_HINT: Final = "see 'The database fails' in docs/operations.md"
_LOCAL_ONLY_ERROR: Final = (
    "{} opens the database itself, not through a broker: give --endpoint= and MQLITE_DB"
)


@session_command("status", help="Show the database's location, size and contents.")
def status(session: CommandContext) -> None:
    report = _read_status(session)
    if session.out.is_json:
        session.out.print_json(report)
    else:
        for label, value in _status_fields(report, broker=bool(session.broker_address.endpoint)):
            session.out.print_line(f"{label + ':':<15}{value}")
    if not _responds(report):
        raise CommandError(
            f"the database {report.location} does not respond to a read; {_DOCS_HINT}"
        )


@session_command(
    "vacuum",
    help="Reclaim free space in the database of MQLITE_DB.",
)
@flag("--full", help="rewrite the whole file, which locks it meanwhile")
def vacuum(session: CommandContext, full: bool | None) -> None:
    if session.broker_address.endpoint:
        raise CommandError(_LOCAL_ONLY_ERROR.format("vacuum"))
    with embedded_handle() as mq, ProgressLine() as progress:
        store_status = mq.status()
        progress.show(f"vacuuming {_mib(store_status.db_size_bytes)}")
        mq.vacuum(full=bool(full))
        after = mq.status().db_size_bytes
    if not store_status.remote:
        # Measure a local file again after closing, which merges the write-ahead log into it.
        after = _size_on_disk(store_status.location)
    before = store_status.db_size_bytes
    freed, grew = max(before - after, 0), max(after - before, 0)
    if session.out.is_json:
        session.out.print_json(
            {
                "action": "vacuum",
                "before_bytes": before,
                "after_bytes": after,
                "freed_bytes": freed,
                "grew_bytes": grew,
            }
        )
        return
    change = f"grew by {_mib(grew)}" if grew else f"freed {_mib(freed)}"
    kind = "full" if full else "incremental"
    session.out.print_ok(f"{kind} vacuum {_mib(before)} -> {_mib(after)} ({change})")


@session_command(
    "migrate",
    help="Create or upgrade the schema in the database of MQLITE_DB. Opening a queue does the"
    " same.",
)
@CONFIG_OPTION
def migrate(session: CommandContext, config: str | None) -> None:
    if session.broker_address.endpoint:
        raise CommandError(_LOCAL_ONLY_ERROR.format("migrate"))
    from mqlite.stores.factory import open_store

    # With `--app` or `--db`, open the file in shared mode, because it may already be open.
    # Importing the application may have opened it, or the application may be running, as during a
    # deployment.
    with (
        load_configuration(config).applied_to_environment(),
        closing(open_store(database_from_env(), share=has_location_option())) as store,
    ):
        location, applied = str(store.location), [each.label for each in store.applied_migrations]
    if session.out.is_json:
        session.out.print_json({"action": "migrate", "database": location, "applied": applied})
    else:
        summary = f"applied {', '.join(applied)}" if applied else "nothing to do"
        session.out.print_ok(f"{location}: {summary}")


@session_command(
    "backup",
    help=(
        "Write a verified snapshot of the file of MQLITE_DB, and its SHA-256 next to it. "
        "Safe while a broker or other processes use the database."
    ),
)
@flag("--verify", help="check an existing snapshot's checksum and integrity")
@positional("file", "<file>")
def backup(session: CommandContext, file: str, verify: bool | None) -> None:
    if session.broker_address.endpoint and not verify:
        raise CommandError(
            "backup reads the local database file, not through an endpoint; a broker may be"
            " serving it: give --endpoint= and MQLITE_DB"
        )
    if not verify and is_server_url(database_from_env()):
        raise CommandError(
            "backup works only on a SQLite file; use the server's tools (PostgreSQL: pg_dump), "
            "or 'mqlite copy' into a file"
        )
    from mqlite.stores.sqlite.admin import backup as snapshots
    from mqlite.stores.sqlite.location import parse_location

    with ProgressLine() as progress:
        if verify:
            progress.show(f"verifying {file}")
            snapshot = snapshots.verify_snapshot(parse_location(file))
        else:
            progress.show(f"writing {file}")
            snapshot = snapshots.take_snapshot(
                parse_location(database_from_env()), parse_location(file)
            )
    for table in snapshot.orphaned:
        streams.warn(f"the application's table {table} has rows that refer to missing rows")
    session.out.print_confirmation(
        action="verify" if verify else "backup",
        file=str(snapshot.path),
        bytes=snapshot.size,
        sha256=snapshot.sha256,
    )


@command(
    "copy",
    help="Copy a stopped queue into an empty database, and compare the two row by row. Each is a"
    " file, or a postgresql:// or libsql:// URL; the source may be a file of mqlite v0.3"
    " (Go). The source is not changed. Run it again to resume an interrupted copy. --app or --db"
    " takes the place of <from>.",
)
@with_location_options
@positional("source", "<from>", required=False)
@positional("target", "<to>", required=False)
@option("--output", type=OneOf(*OUTPUT_FORMATS), default="text", help="text or json")
def copy(source: str | None, target: str | None, output: str) -> None:
    from mqlite.stores.factory import copy_database as copy_queue

    if has_location_option():
        # `--app` or `--db` names the source. So the only argument, which click has put in `source`,
        # is really the target.
        if source is None or target is not None:
            raise CommandError("with --app or --db, give only <to>")
        if read_env_var("MQLITE_ENDPOINT"):
            raise CommandError("the application of --app uses a broker; give its database as --db")
        source, target = database_from_env(), source
    if source is None or target is None:
        count = "0 arguments" if source is None else "1 argument"
        raise copy.usage_error(click.get_current_context(), f"got {count}")
    with ProgressLine() as progress:
        copy_result = copy_queue(source, target, progress.show)
    rows = {name.removeprefix("mqlite_"): count for name, count in copy_result.rows.items()}
    out = Output(output)
    left_behind_tables = copy_result.left_behind
    if out.is_json:
        copied = {
            "action": "copy",
            "from": copy_result.source,
            "to": copy_result.target,
            "rows": rows,
        }
        out.print_json(copied | ({"left_behind": left_behind_tables} if left_behind_tables else {}))
        return
    row_counts_text = ", ".join(f"{name} {count}" for name, count in rows.items() if count)
    verdict = "every row of the queue is equal" if left_behind_tables else "every row is equal"
    not_copied_text = (
        f"; not copied: {', '.join(map(format_value, left_behind_tables))}"
        if left_behind_tables
        else ""
    )
    out.print_ok(
        f"{copy_result.source} -> {copy_result.target}: {verdict} ({row_counts_text or 'there is none'}){not_copied_text}"
    )


@session_command(
    "doctor",
    help="Check the integrity of the database of MQLITE_DB and the queue's invariants. Without"
    " --repair it only reads, and is safe while a broker runs.",
)
@flag("--repair", help="fix what can be fixed without data loss; stop the broker first")
def doctor(session: CommandContext, repair: bool | None) -> None:
    if session.broker_address.endpoint:
        raise CommandError(_LOCAL_ONLY_ERROR.format("doctor"))
    from mqlite.stores.factory import find_integrity_problems, open_store

    mended: list[str] = []
    with ProgressLine() as progress:
        progress.show("examining the database")
        problems = find_integrity_problems(database_from_env())
        if repair and problems:
            # Open only the store, because opening a handle would start maintenance.
            with closing(open_store(database_from_env())) as store:
                store.repair()
            before, problems = problems, find_integrity_problems(database_from_env())
            mended = [problem for problem in before if problem not in problems]
    if session.out.is_json:
        session.out.print_json({"problems": problems} | ({"mended": mended} if repair else {}))
    else:
        for problem in mended:
            session.out.print_ok(f"mended: {problem}")
        if not problems:
            session.out.print_ok("no problems found" if not mended else "no problems left")
    if problems:
        advice = _DOCS_HINT if repair else "run 'mqlite doctor --repair' to fix what can be fixed"
        raise CommandError(f"{'; '.join(problems)}; {advice}")


def _read_status(session: CommandContext) -> BrokerStatus:
    """Returns the broker's status, or the database's status converted to the same type."""
    if session.broker_address.endpoint:
        with closing(session.open_client()) as client:
            report = client.status()
            assert isinstance(report, BrokerStatus)
            return report
    with session.connect() as mq:
        report = mq.status()
    if isinstance(report, BrokerStatus):
        return report
    fields = msgspec.structs.asdict(report)
    return BrokerStatus(**fields, version=mqlite.__version__, uptime_ms=0, auth=False)


def _responds(report: BrokerStatus) -> bool:
    """Whether the database responded to a read. If it did not, `ping_ms` is -1."""
    return report.ping_ms >= 0


def _status_fields(report: BrokerStatus, *, broker: bool) -> Iterator[tuple[str, str]]:
    """Yields the labels and values of the status text. It omits values that an older broker does
    not report, and the counts if the database does not respond."""
    if report.version:
        yield "version", report.version
    yield "backend", report.backend
    yield "location", report.location
    yield "schema", report.schema_version
    yield "ping", f"{report.ping_ms}ms" if _responds(report) else "failed"
    if not report.remote and report.db_size_bytes:
        yield "size", _mib(report.db_size_bytes)
    if report.pragmas.get("journal_mode") == "wal":
        yield "log", _mib(report.wal_size_bytes)
    if (level := report.pragmas.get("synchronous")) is not None:
        yield "synchronous", _SYNCHRONOUS.get(level, str(level))
    if _responds(report):
        yield "queues", str(report.queues)
        yield "subscriptions", str(report.subscriptions)
    if broker:
        yield "uptime", f"{report.uptime_ms // 1000}s"
        yield "auth", "on" if report.auth else "off"
    for warning in report.warnings:
        yield "warning", warning


def _size_on_disk(location: str) -> int:
    files = (Path(location + suffix) for suffix in ("", "-wal", "-shm"))
    return sum(file.stat().st_size for file in files if file.exists())


def _mib(size: int) -> str:
    return f"{size / _MIB:.2f} MiB"
