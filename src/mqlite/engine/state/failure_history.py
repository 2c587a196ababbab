"""Records why deliveries of a message failed. Claims and successful settlements do not read it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from mqlite.engine.catalog import existing_queue
from mqlite.engine.state.fifo import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import HasSpace, Many, Row, Statement, Steps, operation
from mqlite.errors import NotFound
from mqlite.types.activity import MAX_TRACEBACK_BYTES, AttemptReport
from mqlite.types.integers import MAX_INT64
from mqlite.types.limits import MAX_ERROR_BYTES, MAX_NAME_BYTES
from mqlite.types.messages import Failure

KEPT: Final = 100
"""How many failures of one message are kept: the latest."""
SMALL_BYTES: Final = 256
"""A settlement may store this much on a full disk: about what the row of a message takes."""
_CUT: Final = "…[truncated]"
LEASE_EXPIRED: Final = "delivery lease expired"

INSERT_FAILURE: Final = Sql.write(
    """
    INSERT INTO mqlite_failures (
        seq, failure_count, delivery_count, failed_at, error, rejected, attempt, error_type, location,
        traceback)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
    """,
    diagnostics=True,
)
DELETE_OLDEST: Final = Sql.write("""
    DELETE FROM mqlite_failures WHERE seq = ? AND rejected < 2 AND id <= (
        SELECT id FROM mqlite_failures WHERE seq = ? AND rejected < 2 ORDER BY id DESC LIMIT 1 OFFSET ?)
""")
SELECT_FAILURES: Final = Sql.no_lock("""
    SELECT id, failure_count, delivery_count, failed_at, error, error_type, location, traceback
      FROM mqlite_failures
     WHERE seq = ? AND id < ? AND rejected < 2 ORDER BY id DESC LIMIT ?
""")
SELECT_MESSAGE: Final = Sql.no_lock("""
    SELECT 1 FROM mqlite_messages WHERE seq = ? AND queue_id = ?
    UNION ALL SELECT 1 FROM mqlite_finished WHERE seq = ? AND queue_id = ?
""")
UNUSED: Final = """
    NOT EXISTS (SELECT 1 FROM mqlite_messages AS m WHERE m.seq = mqlite_failures.seq)
    AND NOT EXISTS (SELECT 1 FROM mqlite_finished AS f WHERE f.seq = mqlite_failures.seq)
    AND NOT EXISTS (SELECT 1 FROM mqlite_jobs AS j WHERE j.seq = mqlite_failures.seq)
"""
"""A history stays for as long as its message, live or finished, or its job."""
DELETE_FAILURES: Final = Sql.write(f"""
    DELETE FROM mqlite_failures WHERE seq IN (SELECT value FROM json_each(?)) AND {UNUSED}
""")


@operation(reads=True)
def failures(queue_name: str, seq: int) -> Steps[list[Failure]]:
    """All that is kept of a message, live or retained, newest first. Raises NotFound."""
    queue = yield from existing_queue(queue_name)
    if not (yield Statement(SELECT_MESSAGE, (seq, queue.id) * 2)):
        raise NotFound(f"queue {queue_name!r} has no message {seq}")
    return (yield from read(seq, MAX_INT64, KEPT))


def shortened(text: str, most: int = MAX_ERROR_BYTES) -> str:
    """A caller's text as it is stored: without NUL, which PostgreSQL cannot store, and at most `most`
    bytes of UTF-8, cut between characters and marked as cut."""
    text = text[: most + 1].replace("\0", "\ufffd")
    if len(text) * 4 <= most or len(text.encode()) <= most:
        return text
    return text.encode()[: most - len(_CUT.encode())].decode(errors="ignore") + _CUT


def kept(text: str, most: int = MAX_ERROR_BYTES) -> Steps[str]:
    """`shortened`, and cut further where the rest would use the disk reserve."""
    text = shortened(text, most)
    size = len(text.encode())
    if size <= SMALL_BYTES or (yield HasSpace(size)):
        return text
    return shortened(text, SMALL_BYTES)


def record(
    failed: Sequence[tuple[MessageRef, int]],
    now: int,
    error: str,
    report: AttemptReport | None = None,
    *,
    rejected: bool = False,
) -> Steps[None]:
    """Record a failure of each message, given with its delivery count. A rejection does not add to
    the failure count."""
    told = "", "", "", ""
    if report is not None:
        told = (
            json.dumps(timing(report)),
            shortened(report.error_type, MAX_NAME_BYTES),
            shortened(report.location, MAX_NAME_BYTES),
            (yield from kept(report.traceback, MAX_TRACEBACK_BYTES)),
        )
    yield Many(
        INSERT_FAILURE,
        [
            (
                ref.seq,
                ref.failure_count + (not rejected),
                deliveries,
                now,
                error,
                int(rejected),
                *told,
            )
            for ref, deliveries in failed
        ],
    )
    if full := [
        (ref.seq, ref.seq, KEPT)
        for ref, _ in failed
        if ref.failure_count >= KEPT or ref.dead_lettered_at
    ]:
        yield Many(DELETE_OLDEST, full)


def timing(report: AttemptReport) -> Row:
    """The part of a report that is stored as JSON."""
    worker = _plain(report.worker[:MAX_NAME_BYTES])
    return worker, report.waited_ms, report.ran_ms, report.number, report.max_attempts


@lru_cache(maxsize=64)
def _plain(name: str) -> str:
    """PostgreSQL parses only plain ASCII in every encoding."""
    return name if name.isascii() and name.isprintable() else name.encode("unicode_escape").decode()


def reported(stored: str | None) -> AttemptReport:
    """The inverse of `timing`; an empty report where nothing is stored."""
    if not stored:
        return AttemptReport()
    worker, waited, ran, number, most = json.loads(stored)
    return AttemptReport(
        worker=worker, waited_ms=waited, ran_ms=ran, number=number, max_attempts=most
    )


def read(seq: int, before: int, limit: int) -> Steps[list[Failure]]:
    """The latest failures of a message whose ids are below `before`, newest first."""
    rows: list[Row] = yield Statement(SELECT_FAILURES, (seq, before, limit))
    return [Failure(*row) for row in rows]


def forget(seqs: Sequence[int]) -> Steps[None]:
    """Delete the history of messages that are gone, unless their jobs are still kept."""
    if seqs:
        yield Many(DELETE_FAILURES, [(json.dumps(seqs),)])


def forget_all(refs: Sequence[MessageRef]) -> Steps[None]:
    """`forget` for those of the messages that have ever failed."""
    yield from forget([ref.seq for ref in refs if ref.failed])
