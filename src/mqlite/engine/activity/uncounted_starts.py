"""Records job runs that end without counting as an attempt, such as a snooze or an interruption.

Each such run gets a *record*: a row of `mqlite_failures` whose `rejected` column is one of the
codes in `UNCOUNTED_OUTCOME_BY_CODE`. (A failure has the code 0, and a rejection has 1.) Only `timeline` lists them.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final, TypeVar

from msgspec.structs import replace

from mqlite.engine.catalog import Queue
from mqlite.engine.names import check_nonempty_text
from mqlite.engine.state import failure_history, job_state
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    ExecuteMany,
    Operation,
    OperationSteps,
    ResolveName,
    Row,
    Statement,
)
from mqlite.types.activity import UNKNOWN_TASK_REASON_PREFIX, AttemptOutcome, AttemptReport
from mqlite.types.messages import Lease

T = TypeVar("T")

UNCOUNTED_OUTCOME_BY_CODE: Final[dict[int, AttemptOutcome]] = {
    2: "interrupted",
    3: "released",
    4: "snoozed",
    5: "deferred",
}
_CODES: Final = {outcome: code for code, outcome in UNCOUNTED_OUTCOME_BY_CODE.items()}

SELECT_WITH_LATEST_RECORD: Final = Sql.no_lock("""
    SELECT m.seq, m.lock_token, m.failure_count, m.delivery_count, f.rejected, f.error, f.attempt
      FROM mqlite_messages AS m LEFT JOIN mqlite_failures AS f ON f.id = (
        SELECT l.id FROM mqlite_failures AS l WHERE l.seq = m.seq ORDER BY l.id DESC LIMIT 1)
     WHERE m.seq IN (SELECT value FROM json_each(?)) AND m.queue_id = ? AND m.job_id <> ''
""")
"""Selects the given messages of jobs, each with the code, reason and timing of its latest row in
`mqlite_failures`."""
DELETE_OLDEST: Final = Sql.write("""
    DELETE FROM mqlite_failures WHERE seq = ? AND rejected > 1 AND id <= (
        SELECT id FROM mqlite_failures WHERE seq = ? AND rejected > 1 ORDER BY id DESC LIMIT 1 OFFSET ?)
""")
"""Deletes all but a message's newest uncounted runs. Parameters: its sequence number (twice), and
how many to keep."""


def wrap_to_record_runs(
    operation: Operation[T],
    queue_name: str,
    outcome: AttemptOutcome,
    reports: Mapping[Lease, AttemptReport | None],
) -> Operation[T]:
    """Wraps an operation on the leases in `reports`. For each lease that is still held, the wrapper
    first records the run that the worker reported."""
    # A lease is a pair of sequence number and lock token. Skip those without a report or a token.
    reported = {lease: report for lease, report in reports.items() if report and lease[1]}
    if not reported:
        return operation

    def start() -> OperationSteps[T]:
        check_nonempty_text(queue_name)
        queue = yield ResolveName(queue_name)
        if isinstance(queue, Queue):
            seqs = json.dumps([seq for seq, _ in reported])
            rows = yield Statement(SELECT_WITH_LATEST_RECORD, (seqs, queue.id))
            yield from _record(rows, outcome, reported)
        return (yield from operation.create_steps())

    # The wrapper does more work, so it is neither `is_quick` nor batched with others (`merge_spec`).
    return replace(operation, create_steps=start, is_quick=False, merge_spec=None)


def _record(
    message_rows: list[Row], outcome: AttemptOutcome, reports: Mapping[Lease, AttemptReport]
) -> OperationSteps[None]:
    """Records the reported run for each row of `SELECT_WITH_LATEST_RECORD` whose lock token matches
    a lease in `reports`."""
    now: int = yield GET_TIME
    rows = []
    for seq, token, failures, deliveries, last_code, last_reason, last_timing in message_rows:
        if (report := reports.get((seq, token))) is None:
            continue
        reason = yield from failure_history.truncate_to_fit_disk(report.reason)
        timing = json.dumps(failure_history.attempt_summary_values(report))
        # This prefix means that the worker returned the job because it does not know the task.
        if reason.startswith(UNKNOWN_TASK_REASON_PREFIX):
            if (last_reason or "").startswith(UNKNOWN_TASK_REASON_PREFIX) and last_code == _CODES[
                outcome
            ]:
                # The previous run ended the same way. Keep only its record, whose time shows how
                # long the job has waited for a worker that knows the task.
                continue
            yield ExecuteMany(job_state.SET_ERROR, [(reason, json.dumps([seq]))])
        elif outcome == "interrupted" and timing == last_timing:
            # A worker reports an interruption when it renews the lease. The lease stays valid, so a
            # retry of that request gets here again, and must not add a second record.
            continue
        # The empty strings are the error type, location and traceback, which only failures have.
        rows.append((seq, failures, deliveries, now, reason, _CODES[outcome], timing, "", "", ""))
    if rows:
        yield ExecuteMany(failure_history.INSERT_FAILURE, rows)
        yield ExecuteMany(
            DELETE_OLDEST,
            [(row[0], row[0], failure_history.MAX_FAILURES_PER_MESSAGE) for row in rows],
        )
