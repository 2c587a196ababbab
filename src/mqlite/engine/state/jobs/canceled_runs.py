"""Tracks whether a worker still runs a canceled job, so that a cancel call or retry can wait for it.

The worker keeps renewing the lost lease while the handler runs, and releases it afterwards. If the
worker dies, the run counts as stopped when that lease would have expired.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Final

from mqlite.engine.state import follow_ups, receipts
from mqlite.engine.statements import Sql, in_list
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Row, Statement

IS_ORPHANED_SQL: Final = (
    "NOT EXISTS (SELECT 1 FROM mqlite_jobs AS j WHERE j.seq = mqlite_canceled_runs.id)"
)
INSERT: Final = Sql.write(f"""
    INSERT INTO mqlite_canceled_runs (id, job_id, lock_token, runs_until)
    SELECT seq, job_id, lock_token, locked_until FROM mqlite_messages WHERE {in_list("seq")}
    ON CONFLICT (id) DO UPDATE SET lock_token = excluded.lock_token, runs_until = excluded.runs_until
    RETURNING id, lock_token
""")
_SET_END: Final = """
    UPDATE mqlite_canceled_runs SET runs_until = ? WHERE id = ? AND lock_token = ? AND runs_until > 0
"""
EXTEND: Final = Sql.write(_SET_END)
END: Final = Sql.write(f"{_SET_END} RETURNING job_id")


def record(seqs: Sequence[int]) -> OperationSteps[None]:
    """Records the leases of running jobs that are being canceled. Each also gets a receipt, which a
    release reads anyway, so that releasing other jobs needs no further statement."""
    if seqs:
        now: int = yield GET_TIME
        leases = yield Statement(INSERT, (json.dumps(seqs),))
        rows = [receipts.insert_parameters(seq, _digest(seq, token), now) for seq, token in leases]
        yield ExecuteMany(receipts.INSERT_RECEIPT, rows)


def extend(leases: Sequence[tuple[int, str]], until: int) -> OperationSteps[None]:
    if leases:
        yield ExecuteMany(EXTEND, [(until, *lease) for lease in leases])


def end(leases: Iterable[tuple[int, str]], stored_receipts: set[Row]) -> OperationSteps[None]:
    for seq, token in leases:
        if (_digest(seq, token), seq) in stored_receipts:
            rows = yield Statement(END, (0, seq, token))
            yield from follow_ups.record(follow_ups.REVIEW_CANCEL_CALLS, [id_ for (id_,) in rows])


def _digest(seq: int, token: str) -> bytes:
    return receipts.digest(0, seq, token, "canceled run")
