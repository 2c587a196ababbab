"""Deletes finished jobs, unless a retry or a dependent job may still need them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.state import canceled_steps, chunks, failure_history
from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, Many, Statement, Steps, operation

CHUNK: Final = 500
_EXTENSION_MS: Final = 3600 * 1000

SELECT_OLD: Final = Sql.skip_locked("""
    SELECT seq, job_id FROM mqlite_jobs
     WHERE forget_at > 0 AND forget_at <= ? ORDER BY forget_at LIMIT ?
""")
_NAMED: Final = "job_id IN (SELECT value FROM json_each(?))"
EXTEND_IF_NEEDED: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET forget_at = ?
     WHERE {_NAMED} AND ((SELECT m.seq FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq) IS NOT NULL OR (
        SELECT m.seq FROM mqlite_dependencies AS d
         CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
         CROSS JOIN mqlite_messages AS m ON m.seq = j.seq
         WHERE d.after_id = mqlite_jobs.job_id LIMIT 1) IS NOT NULL)
    RETURNING job_id
""")
POSTPONE: Final = Sql.write(f"UPDATE mqlite_jobs SET forget_at = ? WHERE {_NAMED}")
# The addition keeps newer versions of SQLite from scanning the index of finished jobs.
SELECT_SETTLED: Final = Sql.skip_locked(f"""
    SELECT job_id FROM mqlite_jobs WHERE {_NAMED} AND forget_at + 0 > 0 AND lease_until <= ?
""")
FORGET: Final = (
    Sql.write(f"DELETE FROM mqlite_jobs WHERE {_NAMED} RETURNING seq, step"),
    Sql.write(f"DELETE FROM mqlite_dependencies WHERE {_NAMED}"),
    Sql.write(f"DELETE FROM mqlite_checkpoints WHERE {_NAMED}"),
)


@operation()
def forget_jobs(limit: int = CHUNK) -> Steps[int]:
    """Deletes a chunk of jobs whose retention has expired. Returns how many expired jobs it
    examined, or `limit` if it left some for the next chunk.

    A job is kept while it can be retried or restored, or while a dependent job may still read its
    result.
    """
    now: int = yield NOW
    old = yield Statement(SELECT_OLD, (now, limit))
    number = yield from chunks.affordable([seq for seq, _ in old])
    yield from _forget({id_ for _, id_ in old[:number]}, now, spare_steps=True)
    return limit if number < len(old) else number


def delete_finished(ids: Sequence[str], *, spare_steps: bool = False) -> Steps[int]:
    """Deletes finished jobs immediately, and returns how many.

    A job is kept if it or a dependent job still has a message, or if its worker may not know yet
    that it was canceled. With `spare_steps`, it is also kept if the retry of a failed job may need
    it.
    """
    now: int = yield NOW
    rows = (yield Statement(SELECT_SETTLED, (json.dumps(ids), now))) if ids else []
    return (yield from _forget({id_ for (id_,) in rows}, now, spare_steps=spare_steps))


def _forget(ids: set[str], now: int, *, spare_steps: bool) -> Steps[int]:
    if spare_steps and (needed := (yield from canceled_steps.needed(ids))):
        yield Many(POSTPONE, [(now + _EXTENSION_MS, json.dumps([*needed]))])
        ids = ids - needed
    if not ids:
        return 0
    kept = yield Statement(EXTEND_IF_NEEDED, (now + _EXTENSION_MS, json.dumps([*ids])))
    gone = json.dumps([*ids - {id_ for (id_,) in kept}])
    deleted, *_ = yield tuple(Statement(sql, (gone,)) for sql in FORGET)
    yield from canceled_steps.drop([seq for seq, step in deleted if step])
    yield from failure_history.forget([seq for seq, _ in deleted])
    return len(deleted)
