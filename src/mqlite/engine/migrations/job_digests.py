"""The part of migration 38 that SQL cannot do, because it needs SHA-256.

The script has given a row with the digest `job_properties.UNKNOWN` to each job whose properties
mqlite 0.3 did not index. This step replaces that row wherever a message still has the properties.
It has its own SQL, because it must fit the schema of migration 38 even after later migrations.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from mqlite.engine.state.jobs import job_properties

if TYPE_CHECKING:
    from mqlite.engine.migrations import Execute

_CHUNK_ROWS: Final = 500
_Properties = dict[str, str]


def _properties_in(table: str, condition: str = "") -> str:
    return f"""(
        SELECT coalesce((SELECT p.properties FROM mqlite_payloads AS p WHERE p.id = m.payload_id), m.properties)
          FROM {table} AS m WHERE m.seq = j.seq {condition})"""


_STORED: Final = f"""coalesce(
    {_properties_in("mqlite_messages")}, {_properties_in("mqlite_finished", "AND m.queue_id IN (0, -1)")})"""
"""The properties of the job `j`, from its message or from the copy that is kept for a retry."""
_SELECT_CHUNK: Final = f"""
    SELECT j.seq, j.job_id, j.keep_arguments, j.parent_id, {_STORED}
      FROM (SELECT seq FROM mqlite_job_properties WHERE digest = '{job_properties.UNKNOWN}' AND seq > ?
             ORDER BY digest, seq LIMIT {_CHUNK_ROWS}) AS marked
      JOIN mqlite_jobs AS j ON j.seq = marked.seq ORDER BY j.seq
"""
_SELECT_ANCESTOR: Final = f"SELECT j.parent_id, {_STORED} FROM mqlite_jobs AS j WHERE j.job_id = ?"


def index_properties(execute: Execute) -> None:
    read_job = cache(lambda job_id: execute(_SELECT_ANCESTOR, (job_id,)))
    after_seq = 0
    while jobs := execute(_SELECT_CHUNK, (after_seq,)):
        after_seq = jobs[-1][0]
        complete_seqs: list[int] = []
        rows: list[tuple[int, str, str, str]] = []
        for seq, job_id, keep_arguments, parent_id, stored in jobs:
            if stored is None:
                continue
            # A child is also found by the properties of its ancestors. If those are gone, it keeps
            # its mark, and any rows that it already has.
            inherited = _read_with_ancestors(read_job, parent_id)
            if inherited is not None:
                complete_seqs.append(seq)
            own = job_properties.decode(stored)
            texts = dict.fromkeys(job_properties.digests((inherited or {}) | own), "")
            texts |= job_properties.columns_for(own, keep_arguments)
            rows += [(seq, digest, job_id, text) for digest, text in texts.items()]
        if complete_seqs:
            seq_list = ", ".join(map(str, complete_seqs))
            execute(f"DELETE FROM mqlite_job_properties WHERE seq IN ({seq_list})", ())
        for start in range(0, len(rows), _CHUNK_ROWS):
            batch = rows[start : start + _CHUNK_ROWS]
            execute(
                "INSERT INTO mqlite_job_properties (seq, digest, job_id, properties)"
                f" VALUES {', '.join(['(?, ?, ?, ?)'] * len(batch))} ON CONFLICT DO NOTHING",
                [*chain.from_iterable(batch)],
            )


def _read_with_ancestors(
    read_job: Callable[[str], Sequence[tuple[Any, ...]]], job_id: str
) -> _Properties | None:
    """Returns None if the job or one of its ancestors has no message."""
    properties: _Properties = {}
    seen = {""}  # An id that is used again can make a job its own ancestor.
    while job_id not in seen:
        seen.add(job_id)
        [(job_id, stored)] = read_job(job_id) or [("", None)]
        if stored is None:
            return None
        properties = job_properties.decode(stored) | properties
    return properties
