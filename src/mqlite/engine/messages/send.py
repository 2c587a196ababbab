"""Sends and schedules messages to a queue or topic, and cancels scheduled ones.

The `line` column names a message's FIFO group, and `head` marks the group's first message; see
`state/fifo.py`. A *strict* queue is a single group. A *payload* is a separate row for a message's
body and properties, which is used if they are large or several copies of the message share them.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `FinalStatement` marks the final statement, so that the store can commit with it. After the
commit, `MessagesReady` wakes receivers, `WorkDue` sets a maintenance timer and `CountMessageEvent` updates a metric.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec

from mqlite.durations import MAX_MS
from mqlite.engine import columns, content
from mqlite.engine.catalog import Queue, Topic, require_queue
from mqlite.engine.content import ContentColumns
from mqlite.engine.messages.routing import Routes, compute_routes
from mqlite.engine.names import check_nonempty_text, queue_not_found_error
from mqlite.engine.sizes import check_metadata, metadata_length
from mqlite.engine.state import dedup, fifo, removal
from mqlite.engine.state.dedup import DedupResult
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    MAX_ROWS_PER_INSERT,
    RUNS_WITHOUT_WRITE_LOCK,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    Effect,
    FilterFailureStage,
    FinalStatement,
    GetQueueById,
    Insert,
    InsertSingleMessage,
    MessagesReady,
    Operation,
    OperationSteps,
    ResolveName,
    Row,
    Statement,
    WorkDue,
    operation,
)
from mqlite.errors import DedupConflict, GroupRequired, InvalidArgument, MessageTooLarge, NotFound
from mqlite.types.limits import (
    MAX_PRIORITY,
    MAX_PROPERTIES,
    MAX_SEND_BYTES,
    MAX_SEND_MESSAGES,
    MAX_TEXT_BYTES,
)
from mqlite.types.messages import OutMessage

_RETRY_PERIOD_MS: Final = 10_000
"""A store finishes retrying an operation within this time. With a deduplication window at least
this long, a send is safe to retry."""
_SHORT_METADATA_CHARS: Final = MAX_TEXT_BYTES // 4
"""Metadata of this many characters is within every size limit, even at four bytes per character."""
ESTIMATED_ROW_BYTES: Final = 512
"""The estimated bytes of a message's row, without its content."""

STATE_AND_TIME_COLUMN_LIST: Final = (
    "queue_id, state, sort_at, visible_at, enqueued_at, ttl_ms, expires_at"
)
"""The columns that hold a new message's queue, state and times."""
INSERT_MESSAGES_PREFIX: Final = Sql.write(
    f"INSERT INTO mqlite_messages ({STATE_AND_TIME_COLUMN_LIST}, {columns.SENDER_COLUMN_LIST}, line, head, job_id) VALUES "
)
UNGROUPED_PLACEHOLDERS: Final = f"(?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS}, NULL, 1, '')"
"""The placeholders of one row for `INSERT_MESSAGES_PREFIX`, for a message in no FIFO group."""
GROUPED_PLACEHOLDERS: Final = f"(?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS}, ?, ?, '')"
"""The same, with placeholders for `line` and `head`."""
JOB_PLACEHOLDERS: Final = GROUPED_PLACEHOLDERS.removesuffix("'')") + "?)"
"""Like `GROUPED_PLACEHOLDERS`, with a placeholder for the job's id."""
SELECT_CANCELABLE: Final = Sql.for_update(f"""
    SELECT {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE seq = ? AND queue_id = ? AND state = 'scheduled' AND delivery_count = 0
""")


FILTER_FAILURE_EVENTS: Final[dict[FilterFailureStage, str]] = {
    "compile": "filter_uncompiled",
    "evaluate": "filter_failed",
}
"""The metric for a filter's error, by the stage at which it failed."""


class SendTimes(msgspec.Struct, frozen=True):
    """The times that all messages of one call share."""

    now: int
    visible_at: int
    ttl_ms: int


class JobMessage(NamedTuple):
    """The message of a new job."""

    queue: Queue
    message: OutMessage
    times: SendTimes
    job_id: str


class SequenceNumbers(list[int]):
    """The sequence number of each sent message.

    For a topic, it is the number of the copy in the last matching subscription. It is 0 if no
    subscription matched, or if the message had a deduplication conflict. `conflicts` maps the index
    of each message with such a conflict to its error.
    """

    conflicts: Mapping[int, DedupConflict] = MappingProxyType({})


def send(
    target: str,
    messages: Sequence[OutMessage],
    *,
    at: int = 0,
    ttl_ms: int = 0,
    max_bytes: int | None,
    routes: Routes | None = None,
) -> Operation[SequenceNumbers]:
    """Sends to a queue or topic in one transaction.

    `at` schedules the messages for that time, in epoch milliseconds; 0 means now. `routes` has the
    subscriptions that each message matches, if they were computed in advance.

    Raises InvalidArgument, MessageTooLarge, NotFound, GroupRequired, and for a single message
    DedupConflict.
    """
    steps = partial(_send, target, messages, at, ttl_ms, max_bytes, routes)
    size = estimate_bytes(messages)
    # The store first tries an optimistic operation without the database's write lock.
    optimistic = routes is None and (len(messages) == 1 or fits_one_statement(messages, size))
    return Operation("send", steps, estimated_bytes=size, try_without_write_lock=optimistic)


def fits_one_statement(messages: Sequence[OutMessage], size: int) -> bool:
    """Whether these messages can probably be sent by one statement, without a transaction. `size`
    is their `estimate_bytes`."""
    count = len(messages)
    if count <= 1:
        return True
    small = size <= count * (ESTIMATED_ROW_BYTES + content.MAX_INLINE_BYTES)
    return small and count <= MAX_ROWS_PER_INSERT and not messages[0].group_id


def estimate_bytes(messages: Sequence[OutMessage]) -> int:
    """Returns the estimated bytes of the messages, which count against the store's budget for
    pending writes."""
    size = ESTIMATED_ROW_BYTES * len(messages)
    for message in messages:
        size += len(message.body) + metadata_length(message)
    return size


def _send(
    target: str,
    messages: Sequence[OutMessage],
    at: int,
    ttl_ms: int,
    max_bytes: int | None,
    routes: Routes | None,
) -> OperationSteps[SequenceNumbers]:
    check_nonempty_text(target)
    if at < 0:
        raise InvalidArgument("scheduled_enqueue_time_ms must not be negative")
    check_messages(messages, max_bytes)
    now: int = yield GET_TIME
    if at and at <= now:
        raise InvalidArgument("the scheduled time must be in the future")
    times = SendTimes(now, at or now, ttl_ms)
    destination: Queue | Topic | None = yield ResolveName(target)
    if destination is None:
        raise queue_not_found_error(target)
    if isinstance(destination, Topic):
        return (yield from _send_to_topic(destination, messages, times, routes))
    check_group_ids(destination, messages)
    if not destination.config.dedup_window_ms:
        contents = content.try_inline_contents(messages)  # None if any message needs a payload
        # A message with a payload or a FIFO group normally takes several statements. `insert_without_write_lock`
        # writes one such message in a single statement, but is allowed only while the operation
        # runs without the database's write lock (`RUNS_WITHOUT_WRITE_LOCK`).
        inline_and_ungrouped = contents and not (messages[0].group_id or destination.is_strict_fifo)
        if not inline_and_ungrouped and len(messages) == 1 and (yield RUNS_WITHOUT_WRITE_LOCK):
            return SequenceNumbers(
                [(yield from insert_without_write_lock(destination, messages[0], times))]
            )
        contents = contents or (yield from content.store_contents(messages))
        return SequenceNumbers(
            (
                yield from insert_messages(
                    destination, messages, contents, times, is_last_statement=True
                )
            )
        )
    if destination.config.dedup_window_ms >= _RETRY_PERIOD_MS:
        # The store may rerun this send if the outcome of its commit is unknown, because the second
        # try is deduplicated against the first.
        yield MARK_SAFE_TO_RETRY
    screened = yield from dedup.find_duplicates(destination, messages, range(len(messages)), now)
    return (yield from _store_screened([(destination, screened)], messages, times))


def _send_to_topic(
    topic: Topic, messages: Sequence[OutMessage], times: SendTimes, routes: Routes | None
) -> OperationSteps[SequenceNumbers]:
    if routes is None or routes.topic != topic:
        routes = compute_routes(topic, messages, times.now, [times.visible_at] * len(messages))
    for failure in routes.failures:
        yield failure
        yield CountMessageEvent(
            FILTER_FAILURE_EVENTS[failure.stage], failure.queue_id, failure.count
        )
    screened_by_queue: list[tuple[Queue, DedupResult]] = []
    for subscription, indexes in routes.indexes_by_subscription:
        queue: Queue = yield GetQueueById(subscription.queue_id)
        check_group_ids(queue, [messages[index] for index in indexes])
        screened_by_queue.append(
            (queue, (yield from dedup.find_duplicates(queue, messages, indexes, times.now)))
        )
    return (yield from _store_screened(screened_by_queue, messages, times))


def check_messages(
    messages: Sequence[OutMessage], max_bytes: int | None, error_prefix: str = "messages[{}]."
) -> None:
    """Raises InvalidArgument or MessageTooLarge for an invalid message. `error_prefix` is the error's
    prefix, and is formatted with the message's index.

    A `max_bytes` of None skips all checks. That is for a schedule's stored message, which was
    accepted under the limits in force at the time.
    """
    if max_bytes is None:
        return
    if len(messages) > MAX_SEND_MESSAGES:
        raise MessageTooLarge(
            f"{len(messages)} messages in one send, the limit is {MAX_SEND_MESSAGES}"
        )
    total = 0
    for index, message in enumerate(messages):
        body_bytes, metadata_chars = len(message.body), metadata_length(message)
        if metadata_chars and (
            metadata_chars > _SHORT_METADATA_CHARS or len(message.properties) > MAX_PROPERTIES
        ):
            check_metadata(message, error_prefix.format(index))
        total += body_bytes + metadata_chars
        if total > MAX_SEND_BYTES:
            raise MessageTooLarge(f"the messages of one send are over {MAX_SEND_BYTES} bytes")
        if body_bytes > max_bytes:
            raise MessageTooLarge(
                f"{error_prefix.format(index)}body is {len(message.body)} bytes, the limit is {max_bytes} bytes"
            )
        if not -MAX_PRIORITY <= message.priority <= MAX_PRIORITY:
            raise InvalidArgument(
                f"{error_prefix.format(index)}priority must be {-MAX_PRIORITY} to {MAX_PRIORITY}"
            )


def check_group_ids(queue: Queue, messages: Iterable[OutMessage]) -> None:
    if queue.config.ordering_mode == "group_fifo" and not all(m.group_id for m in messages):
        raise GroupRequired(f"queue {queue.name!r} requires a group_id")


def _expiry(queue: Queue, times: SendTimes) -> tuple[int, int]:
    """Returns the time to live and the expiry time, or zeros. The time to live starts when the
    message becomes visible, and is capped by the queue's default."""
    default = queue.config.default_ttl_ms
    ttl = times.ttl_ms if times.ttl_ms > 0 else default
    if not ttl:
        return 0, 0
    if default:
        ttl = min(ttl, default)
    expires_at = times.visible_at + ttl
    if expires_at > MAX_MS:
        raise InvalidArgument("the time to live ends beyond the largest time that can be stored")
    return ttl, expires_at


def _store_screened(
    screened_by_queue: Sequence[tuple[Queue, DedupResult]],
    messages: Sequence[OutMessage],
    times: SendTimes,
) -> OperationSteps[SequenceNumbers]:
    """Writes the new copies of the messages, queue by queue, and writes each payload only once.
    Each `DedupResult` sorts the indexes of the messages into new ones, duplicates and conflicts.

    Raises DedupConflict if the call has a single message, and a conflict prevented storing it.
    """
    copy_counts = [0] * len(messages)
    for _, screened in screened_by_queue:
        for index in screened.new_indexes:
            copy_counts[index] += 1
    stored_indexes = [index for index, count in enumerate(copy_counts) if count]
    stored_contents = yield from content.store_contents(
        [messages[index] for index in stored_indexes],
        [copy_counts[index] for index in stored_indexes],
    )
    contents = dict(zip(stored_indexes, stored_contents, strict=True))
    numbers = SequenceNumbers([0] * len(messages))
    for queue, screened in screened_by_queue:
        # `seqs` maps each message's index to its sequence number in this queue. A duplicate gets
        # the number of its original, which is in an earlier send (`duplicates_of_stored`) or in this one
        # (`duplicates_within_call`).
        seqs = dict(screened.duplicates_of_stored)
        if screened.new_indexes:
            new_seqs = yield from insert_messages(
                queue,
                [messages[index] for index in screened.new_indexes],
                [contents[index] for index in screened.new_indexes],
                times,
            )
            seqs.update(zip(screened.new_indexes, new_seqs, strict=True))
            yield from dedup.record_keys(queue, screened, seqs, times.now)
        for index, first in screened.duplicates_within_call.items():
            seqs[index] = seqs[first]
        for index, seq in seqs.items():
            numbers[index] = seq
    numbers.conflicts = {
        index: _conflict(messages[index])
        for _, screened in screened_by_queue
        for index in screened.conflicts
        if not numbers[index]
    }
    if numbers.conflicts and len(messages) == 1:
        raise numbers.conflicts[0]
    return numbers


def insert_messages(
    queue: Queue,
    messages: Sequence[OutMessage],
    contents: Sequence[ContentColumns],
    times: SendTimes,
    *,
    is_last_statement: bool = False,
) -> OperationSteps[list[int]]:
    """Writes messages into one queue, and returns their sequence numbers. Pass `is_last_statement` if no other
    statement follows in the operation."""
    if not messages:
        return []
    # These columns are the same for all messages. The last of them is the expiry time.
    shared_columns = _state_and_times(queue, times, of_job=False)
    rows: list[Row] = []
    any_in_group = queue.is_strict_fifo
    for index, message in enumerate(messages):
        rows.append(shared_columns + columns.sender_column_values(message, contents[index]))
        if message.group_id:
            any_in_group = True
    claimable = len(rows)
    if any_in_group:
        lines = [queue.fifo_group_of(message.group_id) for message in messages]
        heads = yield from fifo.compute_head_flags(queue.id, lines)
        claimable = sum(heads)
        rows = [
            row + line_and_head
            for row, line_and_head in zip(rows, zip(lines, heads, strict=True), strict=True)
        ]
    yield from _effects(queue, len(rows), claimable, times, shared_columns[-1])
    placeholders = GROUPED_PLACEHOLDERS if any_in_group else UNGROUPED_PLACEHOLDERS
    statement = Insert(INSERT_MESSAGES_PREFIX, placeholders, rows)
    seqs: list[int] = yield FinalStatement(statement) if is_last_statement else statement
    return seqs


def insert_job_messages(
    jobs: Sequence[JobMessage], contents: Sequence[ContentColumns]
) -> OperationSteps[list[int]]:
    """Like `insert_messages` for the messages of jobs, which may differ in queue and time. It uses one
    statement for all."""
    lines_by_queue: dict[int, list[str | None]] = defaultdict(list)
    for job in jobs:
        lines_by_queue[job.queue.id].append(job.queue.fifo_group_of(job.message.group_id))
    lines_and_heads = {}
    for queue_id, queue_lines in sorted(lines_by_queue.items()):
        lines_and_heads[queue_id] = zip(
            queue_lines, (yield from fifo.compute_head_flags(queue_id, queue_lines)), strict=True
        )
    rows: list[Row] = []
    # For each queue and set of times: the queue, the columns that its messages share, and their
    # `head` flags.
    batches: dict[tuple[int, SendTimes], tuple[Queue, Row, list[int]]] = {}
    for (queue, message, times, job_id), stored_content in zip(jobs, contents, strict=True):
        if (queue.id, times) not in batches:
            batches[queue.id, times] = queue, _state_and_times(queue, times, of_job=True), []
        _, shared_columns, heads = batches[queue.id, times]
        line, head = next(lines_and_heads[queue.id])
        heads.append(head)
        rows.append(
            (
                *shared_columns,
                *columns.sender_column_values(message, stored_content),
                line,
                head,
                job_id,
            )
        )
    for (_, times), (queue, shared_columns, heads) in batches.items():
        yield from _effects(queue, len(heads), sum(heads), times, shared_columns[-1])
    seqs: list[int] = yield Insert(INSERT_MESSAGES_PREFIX, JOB_PLACEHOLDERS, rows)
    return seqs


def insert_without_write_lock(
    queue: Queue,
    message: OutMessage,
    times: SendTimes,
    job: tuple[str, str, int, int] | None = None,
) -> OperationSteps[int]:
    """Like `insert_messages` for one message, in an operation that runs without the write lock (see
    `RUNS_WITHOUT_WRITE_LOCK`). `job` is the job's id, subject, retention time and call id."""
    shared_columns = _state_and_times(queue, times, of_job=bool(job))
    properties = content.encode_properties(message.properties)
    row = shared_columns + columns.sender_column_values(message, (None, properties, message.body))
    needs_payload = len(message.body) + len(properties) > content.MAX_INLINE_BYTES
    yield from _effects(queue, 1, 1, times, expires_at=shared_columns[-1])
    seq: int = yield InsertSingleMessage(
        row, needs_payload, queue.fifo_group_of(message.group_id), *job or ()
    )
    return seq


def _state_and_times(queue: Queue, times: SendTimes, *, of_job: bool) -> Row:
    """Returns the values of `STATE_AND_TIME_COLUMN_LIST`, the last of which is the expiry time.

    `sort_at` orders the messages of equal priority. For a job it is always `visible_at`, so that
    `state/admission.py` can place a job that has waited for a limit between other jobs.
    """
    sort_at = times.visible_at if of_job else queue.sort_time_for(times.visible_at)
    is_scheduled = times.visible_at > times.now  # a published message may have a time in the past
    state = "scheduled" if is_scheduled else "active"
    ttl, expires_at = (
        _expiry(queue, times) if times.ttl_ms or queue.config.default_ttl_ms else (0, 0)
    )
    return (queue.id, state, sort_at, times.visible_at, times.now, ttl, expires_at)


def _effects(
    queue: Queue, count: int, head_count: int, times: SendTimes, expires_at: int
) -> list[Effect]:
    """Returns the `CountMessageEvent`, `WorkDue` and `MessagesReady` effects of sending `count` messages, of which
    `head_count` are not behind another message in a FIFO group. Yield them before the write,
    because the write may commit immediately."""
    effects: list[Effect] = [CountMessageEvent("enqueued", queue.id, count)]
    if expires_at:
        effects.append(WorkDue(TTL_EXPIRY_DUE, expires_at))
    if times.visible_at > times.now:
        effects += (
            CountMessageEvent("scheduled", queue.id, count),
            WorkDue(SCHEDULED_MESSAGE_DUE, times.visible_at),
        )
    elif head_count:
        effects.append(MessagesReady(queue.id, head_count))
    return effects


def _conflict(message: OutMessage) -> DedupConflict:
    return DedupConflict(
        f"message_id {message.message_id!r} was already used with another body "
        "within the dedup window"
    )


@operation()
def cancel(queue_name: str, seq: int) -> OperationSteps[None]:
    """Cancels a scheduled message that was never delivered. Raises NotFound."""
    queue = yield from require_queue(queue_name)
    rows = yield Statement(SELECT_CANCELABLE, (seq, queue.id))
    if not rows:
        raise NotFound(f"queue {queue_name!r} has no scheduled message {seq} to cancel")
    yield from removal.finish_messages(queue, [MessageRef(*rows[0])], "canceled")
    yield CountMessageEvent("canceled", queue.id)
