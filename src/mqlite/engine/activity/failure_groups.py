"""Groups failed messages, so that an operator sees each kind of failure once, with a count.

A failed message is either a dead letter, which mqlite has given up on, or a message that will be
retried. Two messages are in the same group if they agree in all of these:

- their queue;
- their task, whose name is the message's `subject`;
- the exception type of their latest failure, and the location at which it was raised.

The messages are read in batches, each in its own transaction.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from mqlite.engine.messages.views.paging import FAILED_CONDITIONS
from mqlite.engine.state import failure_causes
from mqlite.engine.state.failure_history import IS_COUNTED_FAILURE_SQL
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
_MAX_COLLECTED_GROUPS: Final = 10_000
"""Limits the memory that grouping needs. Once there are this many groups, each queue gets a single
*overflow group*, which counts all of the queue's failures that fit no existing group."""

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
    SELECT m.seq, m.job_id, substr(m.subject, 1, {MAX_TASK_CHARS}), {failure_causes.CAUSE_COLUMNS},
           (SELECT min(e.failed_at) FROM mqlite_failures AS e
             WHERE e.seq = m.seq AND e.{IS_COUNTED_FAILURE_SQL} AND e.error_type = f.error_type
               AND e.location = f.location AND (f.error_type <> '' OR e.error = f.error))
      FROM mqlite_messages AS m {failure_causes.JOIN_LATEST_FAILURE}
     WHERE m.queue_id = ? AND {condition.replace("failure_count", "m.failure_count")} AND m.seq > ?
     ORDER BY m.seq LIMIT ?
    """)
    for kind, condition in FAILED_CONDITIONS.items()
}
"""One statement for dead letters, and one for retrying messages. Each selects a batch of messages,
together with each message's latest failure, and when it first failed in that way. Parameters: the
queue id, the sequence number to start after, and the row limit."""


def collect_failure_groups() -> TransactionPlan[tuple[list[FailureGroup], int]]:
    """Returns all failure groups, largest first, and the total number of their messages."""
    groups: dict[str, FailureGroup] = {}
    for queue_id, queue_name in (yield _read(SELECT_FAILING_QUEUES)):
        for sql in SELECT_FAILING.values():
            after_seq = 0
            while rows := (yield _read(sql, queue_id, after_seq, ROWS_PER_READ)):
                # Grouping is slow, so the store runs it outside any transaction or event loop.
                yield BlockingCall(partial(_add_to_groups, groups, queue_name, rows))
                if len(rows) != ROWS_PER_READ:
                    break
                after_seq, *_ = rows[-1]
    largest_first = sorted(
        groups.values(), key=lambda group: (-group.count, -group.last_at_ms, group.id)
    )
    message_count = sum(group.count for group in largest_first)
    return largest_first, message_count


def truncate_groups(groups: list[FailureGroup]) -> list[FailureGroup]:
    """Returns the first `MAX_LISTED_GROUPS` groups. Any further groups are merged into a final
    summary group, which has no id, and has "(other)" as its task and error type."""
    listed, rest = groups[:MAX_LISTED_GROUPS], groups[MAX_LISTED_GROUPS:]
    if not rest:
        return listed
    queues = {group.queue for group in rest}
    latest = max(rest, key=lambda group: group.last_at_ms)
    summary = replace(
        latest,
        id="",
        queue=queues.pop() if len(queues) == 1 else OTHER_TASKS_NAME,
        task=OTHER_TASKS_NAME,
        error_type=OTHER_TASKS_NAME,
        location="",
        dead=sum(group.dead for group in rest),
        retrying=sum(group.retrying for group in rest),
        first_at_ms=min(group.first_at_ms for group in rest),
    )
    return [*listed, summary]


@operation(read_only=True)
def _read(sql: Sql, *values: int) -> OperationSteps[list[Row]]:
    rows: list[Row] = yield Statement(sql, values)
    return rows


def _add_to_groups(groups: dict[str, FailureGroup], queue: str, rows: list[Row]) -> None:
    """Adds each row of `SELECT_FAILING` to the counts of its group. Each group also keeps the
    details of its latest failure, as an example."""
    for seq, job_id, task, state, *failure_columns, first_at in rows:
        cause = failure_causes.cause_from_row((state, *failure_columns))
        if cause is None:
            continue
        group = _get_or_create_group(groups, queue, task, cause)
        if state == "dead_lettered":
            group.dead += 1
        else:
            group.retrying += 1
        group.first_at_ms = min(group.first_at_ms, cause.failed_at_ms)
        if first_at and cause.is_in_history:
            group.first_at_ms = min(group.first_at_ms, first_at)
        if cause.failed_at_ms >= group.last_at_ms:
            group.last_at_ms = cause.failed_at_ms
            group.error = cause.error
            group.seq_number = seq
            group.job_id = job_id


def _get_or_create_group(
    groups: dict[str, FailureGroup], queue: str, task: str, cause: failure_causes.FailureCause
) -> FailureGroup:
    """Returns the group of this failure. The keys of `groups` are group ids. An overflow group has
    no id, so its key is built from the queue's name."""
    group_id = cause.group_id(queue, task)
    if group_id in groups:
        return groups[group_id]
    if len(groups) < _MAX_COLLECTED_GROUPS:
        groups[group_id] = FailureGroup(
            id=group_id,
            queue=queue,
            task=task,
            error_type=cause.error_type,
            location=cause.location,
            first_at_ms=cause.failed_at_ms,
        )
        return groups[group_id]
    overflow_key = f"{OTHER_TASKS_NAME} {queue}"
    if overflow_key not in groups:
        groups[overflow_key] = FailureGroup(
            id="",
            queue=queue,
            task=OTHER_TASKS_NAME,
            error_type=OTHER_TASKS_NAME,
            location="",
            first_at_ms=cause.failed_at_ms,
        )
    return groups[overflow_key]
