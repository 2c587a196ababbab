"""Groups dead letters and retrying messages by task, exception type and location.

A *task* is a message's subject. `OTHER_TASKS_NAME` is the placeholder name for whatever is summed up beyond a
limit.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from mqlite.engine.messages.browse import FAILED_CONDITIONS
from mqlite.engine.state import failure_causes
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    BlockingCall,
    OperationSteps,
    Row,
    Statement,
    TransactionPlan,
    operation,
)
from mqlite.types.activity import MAX_TASK_CHARS, OTHER_TASKS_NAME, FailureGroup

ROWS_PER_READ: Final = 2_000
MAX_LISTED_GROUPS: Final = 1_000
_MAX_GROUPS: Final = 10_000
"""Once there are this many groups, each queue's further failures are counted in one group without
an id."""

SELECT_FAILING_QUEUES: Final = Sql.no_lock(
    "SELECT q.id, q.name FROM mqlite_queues AS q WHERE q.deleted_at IS NULL AND ("
    + " OR ".join(
        f"(SELECT seq FROM mqlite_messages WHERE queue_id = q.id AND {condition} ORDER BY seq LIMIT 1) > 0"
        for condition in FAILED_CONDITIONS.values()
    )
    + ")"
)
SELECT_FAILING: Final = {
    kind: Sql.no_lock(f"""
    SELECT m.seq, m.job_id, substr(m.subject, 1, {MAX_TASK_CHARS}), {failure_causes.CAUSE_COLUMNS}
      FROM mqlite_messages AS m {failure_causes.JOIN_LATEST_FAILURE}
     WHERE m.queue_id = ? AND {condition.replace("failure_count", "m.failure_count")} AND m.seq > ?
     ORDER BY m.seq LIMIT ?
    """)
    for kind, condition in FAILED_CONDITIONS.items()
}
"""Two statements, one for dead letters and one for retrying messages, that select a chunk of such
messages with their latest failure. Parameters: the queue id, the sequence number to start after,
and the chunk size."""


def collect_failure_groups() -> TransactionPlan[tuple[list[FailureGroup], int]]:
    """Returns all failure groups, largest first, and the total number of their messages."""
    groups: dict[str, FailureGroup] = {}
    for queue_id, name in (yield _read(SELECT_FAILING_QUEUES)):
        for sql in SELECT_FAILING.values():
            after_seq, rows_read = 0, ROWS_PER_READ
            while rows_read == ROWS_PER_READ and (
                rows := (yield _read(sql, queue_id, after_seq, ROWS_PER_READ))
            ):
                # `BlockingCall` has the store run this slow function outside any transaction.
                yield BlockingCall(partial(_add_to_groups, groups, name, rows))
                after_seq, rows_read = rows[-1][0], len(rows)
    by_size = sorted(groups.values(), key=lambda group: (-group.count, -group.last_at_ms, group.id))
    return by_size, sum(group.count for group in by_size)


def truncate_groups(groups: list[FailureGroup]) -> list[FailureGroup]:
    """Returns the first `MAX_LISTED_GROUPS` groups, followed by one without an id that sums up the
    rest."""
    first, rest = groups[:MAX_LISTED_GROUPS], groups[MAX_LISTED_GROUPS:]
    if not rest:
        return first
    queues = {group.queue for group in rest}
    other = replace(
        max(rest, key=lambda group: group.last_at_ms),
        id="",
        queue=queues.pop() if len(queues) == 1 else OTHER_TASKS_NAME,
        task=OTHER_TASKS_NAME,
        error_type=OTHER_TASKS_NAME,
        location="",
        dead=sum(group.dead for group in rest),
        retrying=sum(group.retrying for group in rest),
        first_at_ms=min(group.first_at_ms for group in rest),
    )
    return [*first, other]


@operation(read_only=True)
def _read(sql: Sql, *values: int) -> OperationSteps[list[Row]]:
    rows: list[Row] = yield Statement(sql, values)
    return rows


def _add_to_groups(groups: dict[str, FailureGroup], queue: str, rows: list[Row]) -> None:
    """Adds a queue's rows of `SELECT_FAILING` to their groups. Each group keeps its latest failure
    as an example."""
    for row in rows:
        seq, job_id, task, state = row[:4]
        # `failure_causes.CAUSE_COLUMNS` begins with the state.
        if (cause := failure_causes.cause_from_row(row[3:])) is None:
            continue
        key = id_ = cause.group_id(queue, task)
        if key not in groups and len(groups) >= _MAX_GROUPS:
            # Use the queue's overflow group, which has a key in `groups` but no public id.
            key, id_, task = f"{OTHER_TASKS_NAME} {queue}", "", OTHER_TASKS_NAME
            cause = cause._replace(error_type=OTHER_TASKS_NAME, location="")
        if (group := groups.get(key)) is None:
            group = groups[key] = FailureGroup(
                id=id_,
                queue=queue,
                task=task,
                error_type=cause.error_type,
                location=cause.location,
                first_at_ms=cause.failed_at_ms,
            )
        if state == "dead_lettered":
            group.dead += 1
        else:
            group.retrying += 1
        group.first_at_ms = min(group.first_at_ms, cause.failed_at_ms)
        if cause.failed_at_ms >= group.last_at_ms:
            group.last_at_ms, group.error = cause.failed_at_ms, cause.error
            group.seq_number, group.job_id = seq, job_id
