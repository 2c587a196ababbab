"""Stores a job's properties for as long as the job, and indexes them.

Each property is a row with a digest of its name and value, so the index accepts text of any length.
One of a job's rows also has all its properties as JSON, unless the job keeps no arguments.

A job that mqlite 0.3 enqueued has no such rows, nor has one from an outbox before the migration. To
distinguish them from jobs without properties at no cost, every other job has a negative `call_id`.
Such a job is *unindexed*: its properties are read from its message, and copied to rows when it ends
or when any property is paused.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from json.encoder import encode_basestring_ascii as quote
from typing import Final

from mqlite.engine import content, markers
from mqlite.engine.statements import Sql, in_list
from mqlite.engine.steps import ExecuteMany, OperationSteps, Statement, operation
from mqlite.types.jobs import OutJob
from mqlite.types.messages import TRACE_PROPERTIES

_TRACE_HEADERS: Final = TRACE_PROPERTIES | {
    "b3",
    "uber-trace-id",
    "x-amzn-trace-id",
    "x-cloud-trace-context",
}
_UNINDEXED_PREFIXES: Final = ("mqlite.", "x-b3-", "x-datadog-", "ot-tracer-")
_ROWS_PER_SWEEP: Final = 1000
PHASES_WITH_MESSAGE: Final = ("blocked", "limited", "open", "failed")

OF_MESSAGE_SQL: Final = (
    f"(SELECT {content.PROPERTIES_SQL} FROM mqlite_messages AS b WHERE b.seq = j.seq)"
)
"""SQL for the properties of the message of the job `j`, as JSON."""
_OWN_ROWS: Final = "FROM mqlite_job_properties AS own WHERE own.seq = j.seq"
_HAS_ROWS: Final = f"(SELECT own.seq {_OWN_ROWS} LIMIT 1) IS NOT NULL"
IS_INDEXED_SQL: Final = f"(j.{markers.HAS_INDEXED_PROPERTIES} OR m.state IS NULL AND {_HAS_ROWS})"
"""SQL for whether the rows of the job `j` count. The query must join its message as `m`."""
SHOWN_SQL: Final = f"""CASE WHEN j.keep_arguments = 0 THEN '' ELSE coalesce(
    CASE WHEN j.{markers.LACKS_INDEXED_PROPERTIES} THEN {OF_MESSAGE_SQL} END,
    (SELECT own.properties {_OWN_ROWS} AND own.properties <> '' LIMIT 1)) END"""
"""SQL for the properties that the job `j` shows, to be passed to `decode`."""

INSERT: Final = Sql.insert(
    "INSERT INTO mqlite_job_properties (seq, digest, job_id, properties)"
    " VALUES (:seq, :digest, :job_id, :properties)"
    " ON CONFLICT DO NOTHING"
)
DELETE: Final = Sql.write(f"DELETE FROM mqlite_job_properties WHERE {in_list('seq')}")
MOVE: Final = Sql.write("UPDATE mqlite_job_properties SET seq = ? WHERE seq = ?")
SELECT_OF_MESSAGE: Final = Sql.no_lock(
    f"SELECT {OF_MESSAGE_SQL}, {SHOWN_SQL}, j.parent_id FROM mqlite_jobs AS j WHERE j.job_id = ?"
)
SELECT_DIGESTS: Final = Sql.no_lock(
    "SELECT digest FROM mqlite_job_properties WHERE seq = (SELECT j.seq FROM mqlite_jobs AS j WHERE j.job_id = ?)"
)
LOCK_WITHOUT_ROWS: Final = Sql.for_update(
    f"SELECT seq FROM mqlite_messages AS j WHERE {in_list('seq')} AND NOT ({_HAS_ROWS}) ORDER BY seq"
)
SELECT_TO_COPY: Final = Sql.no_lock(f"""
    SELECT j.seq, j.job_id, j.keep_arguments, j.parent_id, {OF_MESSAGE_SQL}
      FROM mqlite_jobs AS j WHERE {in_list("j.seq")}
""")
SET_SHOWN: Final = Sql.write(
    "UPDATE mqlite_job_properties SET properties = ? WHERE seq = ? AND properties <> ''"
)
SELECT_PAUSED: Final = Sql.no_lock(
    f"SELECT digest FROM mqlite_paused_properties WHERE {in_list('digest')}"
)
SELECT_WITH_OWNERS: Final = Sql.no_lock("""
    SELECT own.seq, own.job_id, (SELECT j.seq FROM mqlite_jobs AS j WHERE j.seq = own.seq)
      FROM mqlite_job_properties AS own WHERE own.seq > ? ORDER BY own.seq LIMIT ?
""")
MARK_UNINDEXED: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET call_id = {markers.plain_call_id_sql()} WHERE {in_list("job_id")} AND (
        SELECT own.seq FROM mqlite_job_properties AS own WHERE own.seq = mqlite_jobs.seq LIMIT 1) IS NULL
""")
"""Marks those of the given jobs that have no rows."""


def indexed(properties: Mapping[str, str]) -> dict[str, str]:
    """Returns the application's properties, without trace headers and mqlite's own."""
    return {
        name: value
        for name, value in properties.items()
        if name.lower() not in _TRACE_HEADERS and not name.lower().startswith(_UNINDEXED_PREFIXES)
    }


def decode(stored: str | None) -> dict[str, str]:
    return indexed(content.decode_properties(stored)) if stored else {}


def digests(properties: Mapping[str, str]) -> list[str]:
    # The hashed text equals `json.dumps([name, value])`, which takes several times as long.
    return [
        sha256(f"[{quote(name)}, {quote(value)}]".encode()).hexdigest()[:32]
        for name, value in properties.items()
    ]


def text_by_digest(job: OutJob) -> dict[str, str]:
    """Returns the columns `digest` and `properties` of the job's rows."""
    return _text_by_digest(indexed(job.message.properties), job.keep_arguments)


def _text_by_digest(properties: dict[str, str], keep_arguments: bool) -> dict[str, str]:
    rows = dict.fromkeys(digests(properties), "")
    if rows and keep_arguments:
        rows[min(rows)] = content.encode_properties(properties)
    return rows


def store(jobs_by_seq: Mapping[int, OutJob]) -> OperationSteps[None]:
    if rows := [
        INSERT.bind(seq=seq, digest=digest, job_id=job.id, properties=text)
        for seq, job in jobs_by_seq.items()
        if job.message.properties
        for digest, text in text_by_digest(job).items()
    ]:
        yield ExecuteMany(INSERT, rows)
        # The store drops the rows if the database has not been migrated yet.
        yield ExecuteMany(MARK_UNINDEXED, [(json.dumps([*{job_id for _, _, job_id, _ in rows}]),)])


def delete(seqs: Iterable[int]) -> OperationSteps[None]:
    if seq_list := [*seqs]:
        yield ExecuteMany(DELETE, [(json.dumps(seq_list),)])


def read_of_unfinished(job_id: str) -> OperationSteps[tuple[dict[str, str], dict[str, str]]]:
    """Returns a job's properties, and those of them that it hides."""
    [(stored, shown, _)] = yield Statement(SELECT_OF_MESSAGE, (job_id,))
    properties = decode(stored)
    return properties, _without(properties, decode(shown))


def read_from_messages(seqs: Iterable[int]) -> OperationSteps[dict[str, dict[str, str]]]:
    """Returns the properties, hidden or not, of those jobs that still have a message, by job id."""
    rows = yield Statement(SELECT_TO_COPY, (json.dumps([*seqs]),))
    return {job_id: decode(stored) for _, job_id, _, _, stored in rows if stored is not None}


def find_paused(pairs: Iterable[tuple[str, str]]) -> OperationSteps[set[tuple[str, str]]]:
    """Returns those of the pairs of a property's name and value that are paused."""
    pair_by_digest = {digests({name: value})[0]: (name, value) for name, value in pairs}
    if not pair_by_digest:
        return set()
    rows = yield Statement(SELECT_PAUSED, (json.dumps([*pair_by_digest]),))
    return {pair_by_digest[digest] for (digest,) in rows}


def find_unknown_digests(job_id: str, known: Mapping[str, str]) -> OperationSteps[set[str]]:
    stored = {digest for (digest,) in (yield Statement(SELECT_DIGESTS, (job_id,)))}
    return stored.difference(digests(known))


def pass_on_digests(
    job_id: str, known: Mapping[str, str], jobs_by_seq: Mapping[int, OutJob]
) -> OperationSteps[bool]:
    """Gives new jobs those digests of a job whose values are not `known`, so that filters, erasure
    and pauses still find them. Returns whether there are any."""
    lost = yield from find_unknown_digests(job_id, known)
    if rows := [
        INSERT.bind(seq=seq, digest=digest, job_id=job.id, properties="")
        for seq, job in jobs_by_seq.items()
        for digest in sorted(lost and lost.difference(digests(job.message.properties)))
    ]:
        yield ExecuteMany(INSERT, rows)
    return bool(rows)


def hide(jobs_by_seq: Mapping[int, OutJob], hidden: Mapping[str, str]) -> OperationSteps[None]:
    """Keeps these stored jobs from showing some properties. Filters still find them."""
    if rows := [
        (content.encode_properties(_without(indexed(job.message.properties), hidden)), seq)
        for seq, job in jobs_by_seq.items()
    ]:
        yield ExecuteMany(SET_SHOWN, rows)


def _without(properties: Mapping[str, str], others: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in properties.items() if others.get(name) != value}


def copy_from_messages(seqs: Sequence[int]) -> OperationSteps[None]:
    """Gives rows to unindexed jobs that are ending."""
    if rows := (yield from _rows_from_messages(seqs, needs_ancestors=True)):
        yield from delete({seq for seq, *_ in rows})  # An earlier copy may predate a debounce.
        yield ExecuteMany(INSERT, rows)


def add_missing_rows(seqs: Sequence[int]) -> OperationSteps[None]:
    """Gives rows to those of these unindexed jobs that have a message and no rows yet."""
    # The lock keeps a concurrent debounce or deletion from leaving stale rows.
    locked = [seq for (seq,) in (yield Statement(LOCK_WITHOUT_ROWS, (json.dumps(seqs),)))]
    if locked and (rows := (yield from _rows_from_messages(locked, needs_ancestors=False))):
        yield ExecuteMany(INSERT, rows)


def _rows_from_messages(
    seqs: Sequence[int], *, needs_ancestors: bool
) -> OperationSteps[list[tuple[int, str, str, str]]]:
    """A child also gets rows for the properties of its ancestors. If those are gone, it gets none
    with `needs_ancestors`, and otherwise only its own."""
    rows: list[tuple[int, str, str, str]] = []
    inherited: dict[str, dict[str, str] | None] = {}
    jobs = yield Statement(SELECT_TO_COPY, (json.dumps(seqs),))
    for seq, job_id, keep_arguments, parent_id, stored in jobs:
        if parent_id not in inherited:
            inherited[parent_id] = yield from _read_with_ancestors(parent_id)
        of_ancestors = inherited[parent_id]
        if stored is not None and (of_ancestors is not None or not needs_ancestors):
            own = decode(stored)
            texts = dict.fromkeys(digests((of_ancestors or {}) | own), "")
            texts |= _text_by_digest(own, keep_arguments)
            rows += [
                INSERT.bind(seq=seq, digest=digest, job_id=job_id, properties=text)
                for digest, text in texts.items()
            ]
    return rows


def _read_with_ancestors(job_id: str) -> OperationSteps[dict[str, str] | None]:
    """Returns None if the job or one of its ancestors has no message."""
    properties: dict[str, str] = {}
    seen = {""}  # An id that is used again can make a job its own ancestor.
    while job_id not in seen:
        seen.add(job_id)
        rows = yield Statement(SELECT_OF_MESSAGE, (job_id,))
        [(stored, _, job_id)] = rows or [(None, 0, "")]
        if stored is None:
            return None
        properties = decode(stored) | properties
    return properties


@operation(try_without_write_lock=True)
def delete_orphaned_properties(after_seq: int) -> OperationSteps[int]:
    """Deletes, from the next chunk, the rows that mqlite 0.3 has left behind. Returns where to
    continue, or 0 at the end."""
    rows = yield Statement(SELECT_WITH_OWNERS, (after_seq, _ROWS_PER_SWEEP))
    if orphans := {seq: job_id for seq, job_id, owner in rows if owner is None}:
        # A job may still exist under a new number, because 0.3 has redriven it to another queue.
        yield ExecuteMany(MARK_UNINDEXED, [(json.dumps([*orphans.values()]),)])
        yield from delete(orphans)
    return max(seq for seq, _, _ in rows) if len(rows) == _ROWS_PER_SWEEP else 0
