"""Read-only views of a queue: peek, search, and counts by state.

A peek first reads sequence numbers (`seq`) from one or more *sources*, and then reads the messages
with these numbers. A source is a range of an index, such as the messages in one state or in one
FIFO group. A search is a peek that also examines each message, and returns only those that match.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction.
`BlockingCall` runs a slow function outside any transaction.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import astuple

from mqlite.engine import columns, filters
from mqlite.engine.catalog import Queue, require_queue, resolve_queue
from mqlite.engine.content import ReserveMemory
from mqlite.engine.names import check_nonempty_text
from mqlite.engine.sizes import (
    SIZE_WITH_DEAD_LETTER_TEXT_SQL,
    count_rows_fitting_response,
    size_with_dead_letter_text,
    split_into_read_batches,
)
from mqlite.engine.state import failure_causes, job_state, removal
from mqlite.engine.state.fifo import INDEX_RANGE_CONDITIONS, count_in_state_sql, index_ranges
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    BlockingCall,
    OperationSteps,
    Row,
    Statement,
    TransactionPlan,
    operation,
)
from mqlite.types.integers import MAX_INT64
from mqlite.types.limits import MAX_RESPONSE_BYTES
from mqlite.types.messages import MESSAGE_STATES, Hold, PeekedMessage, PeekedMessages
from mqlite.types.queues import QueueStats

if TYPE_CHECKING:
    from mqlite.expr.message import Filter

MAX_EXAMINED_MESSAGES: Final = 10_000
"""A search stops after about this many messages, and returns a cursor."""
_CHUNK: Final = 1_000
"""The most messages that a search reads in one transaction. `_CHUNK_BYTES` limits their size."""
_CHUNK_BYTES: Final = 8 * 1024 * 1024
_FILTER_SECONDS: Final = 0.2
"""The processor time that a filter may spend on one chunk."""

SEQ_SORT_EXPRESSIONS: Final = dict.fromkeys(INDEX_RANGE_CONDITIONS, "seq") | {"locked": "+seq"}
"""For each index range in `INDEX_RANGE_CONDITIONS`, the SQL expression that sorts it by sequence number.
`INDEX_RANGE_CONDITIONS` has the SQL condition of one range for each state, except that active messages have two
ranges.

Locked messages are indexed only by their lease's deadline, because every claim must update their
indexes. Reading them by sequence number therefore needs a sort, which is cheap because few are
locked at a time. The unary plus stops the planner from scanning the whole table to avoid it.
"""
FAILED_CONDITIONS: Final = {
    "dead_lettered": INDEX_RANGE_CONDITIONS["dead_lettered"],
    "retrying": "failure_count > 0 AND state <> 'dead_lettered'",
}
"""The SQL conditions for the two kinds of message that have failed."""
_SOURCES: Final = {
    "retrying": (FAILED_CONDITIONS["retrying"], "seq"),
    **{
        range_name: (INDEX_RANGE_CONDITIONS[range_name], seq)
        for range_name, seq in SEQ_SORT_EXPRESSIONS.items()
    },
    "line": ("line = ?", "seq"),
    "id": ("message_id = ? AND message_id <> ''", "+seq"),
}
"""The SQL condition and the sort expression of each source. The source "line" has the messages of
one FIFO group, and "id" has those with one message id. Only these two take a *lookup value*, which
is the group id or the message id."""
SELECT_EARLIEST: Final = {
    source: Sql.no_lock(f"""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND {condition} AND {seq} >= ? ORDER BY {seq} LIMIT ?
    """)
    for source, (condition, seq) in _SOURCES.items()
}
"""For each source, selects sequence numbers in ascending order; `SELECT_LATEST` does so in
descending order. Parameters: the queue id, the lookup value if the source takes one, the sequence
number to start at, and a limit."""
SELECT_LATEST: Final = {
    source: Sql.no_lock(f"""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND {condition} AND {seq} <= ? ORDER BY {seq} DESC LIMIT ?
    """)
    for source, (condition, seq) in _SOURCES.items()
}
_EARLIEST_OF_EACH, _LATEST_OF_EACH = (
    " UNION ALL ".join(f"SELECT seq FROM ({sql.text}) AS in_{name}" for name, sql in each.items())
    for each in (SELECT_EARLIEST, SELECT_LATEST)
)
SELECT_EARLIEST_OF_SEVERAL: Final = Sql.no_lock(_EARLIEST_OF_EACH)
SELECT_LATEST_OF_SEVERAL: Final = Sql.no_lock(_LATEST_OF_EACH)
"""This and `SELECT_EARLIEST_OF_SEVERAL` read all sources in one statement. With a statement for
each source, a message could change its state in between and be missed. An unwanted source gets a
limit of 0."""
SELECT_SIZES: Final = Sql.no_lock(f"""
    SELECT seq, {SIZE_WITH_DEAD_LETTER_TEXT_SQL} FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")
SELECT_MESSAGES: Final = Sql.no_lock(f"""
    SELECT {columns.PEEK_COLUMNS}, {job_state.JOB_PHASE_SQL}, head, (
               SELECT h.seq FROM mqlite_messages AS h
                WHERE h.queue_id = mqlite_messages.queue_id AND h.line = mqlite_messages.line
                  AND h.head = 1),
           dead_lettered_at
      FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")
"""Selects messages. Four further columns explain each message's state: its job's phase, whether it
is the head (first message) of its FIFO group, the sequence number of that group's head, and when it
was dead-lettered."""
SELECT_FAILED: Final = Sql.no_lock(f"""
    SELECT m.seq, {failure_causes.CAUSE_COLUMNS} FROM mqlite_messages AS m {failure_causes.JOIN_LATEST_FAILURE}
     WHERE m.seq IN (SELECT value FROM json_each(?))
""")
"""Selects the sequence number and the latest failure of each given message."""
COUNT_BY_STATE: Final = {
    state: Sql.no_lock(f"SELECT {count_in_state_sql(state)}") for state in MESSAGE_STATES
}
COUNT_ALL: Final = Sql.no_lock(f"SELECT {', '.join(map(count_in_state_sql, MESSAGE_STATES))}")
"""Counts all states in one statement. With a statement for each state, a message could change its
state in between and be missed."""
SELECT_OLDEST_CANDIDATES: Final = {
    range_name: Sql.no_lock(f"""
    SELECT enqueued_at FROM mqlite_messages
     WHERE queue_id = ? AND {INDEX_RANGE_CONDITIONS[range_name]} ORDER BY {SEQ_SORT_EXPRESSIONS[range_name]} LIMIT 1
    """)
    for range_name in index_ranges(("active", "locked"))
} | {
    "next job": Sql.no_lock("""
    SELECT CASE WHEN job_id <> '' THEN enqueued_at END FROM mqlite_messages
     WHERE queue_id = ? AND state = 'active' AND head = 1 ORDER BY priority DESC, sort_at, seq LIMIT 1
    """)
}
"""Each statement selects the enqueue time of one candidate for the oldest active or locked
message.

Usually the oldest has the lowest sequence number in its index range. But a job's age restarts when
it is unblocked, so the lowest number can belong to a young job. The statement "next job" therefore
adds the message that would be claimed next, or selects NULL if that message is not a job.
"""
COUNT_QUEUES: Final = Sql.no_lock(
    "SELECT count(*) FROM mqlite_queues WHERE deleted_at IS NULL AND kind = 'queue'"
)
COUNT_SUBSCRIPTIONS: Final = Sql.no_lock("SELECT count(*) FROM mqlite_subscriptions")


class PeekCriteria(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions and the order of a peek. An empty condition matches every message.

    `with_diagnostics` has two effects. Each message also reports its latest failure and why it is not
    being delivered. And an unknown queue raises NotFound, instead of appearing empty.
    """

    states: Sequence[str] = MESSAGE_STATES
    newest_first: bool = False
    with_diagnostics: bool = False
    message_id: str = ""
    group_id: str = ""
    subject: str = ""
    properties: dict[str, str] = {}
    expr: str = ""
    error: str = ""
    failure_group: str = ""

    @property
    def is_search(self) -> bool:
        """Whether this is a search: there are conditions besides the state, so each message must be
        examined."""
        return (
            any((self.message_id, self.group_id, self.subject, self.properties, self.expr.strip()))
            or self.matches_only_failed
        )

    @property
    def matches_only_failed(self) -> bool:
        """Whether only dead letters and retrying messages can match."""
        return bool(self.error or self.failure_group)

    def narrowest_sources(self, queue: Queue) -> Sequence[tuple[str, str]]:
        """Returns the narrowest sources that contain all matching messages. Each is a pair of its
        name in `_SOURCES` and its lookup value, which is empty if it takes none."""
        if self.message_id:
            return [("id", self.message_id)]
        if self.matches_only_failed:
            kinds = {"dead_lettered" if s == "dead_lettered" else "retrying" for s in self.states}
            return [(range_name, "") for range_name in FAILED_CONDITIONS if range_name in kinds]
        states = [(range_name, "") for range_name in index_ranges(self.states)]
        # In a strict queue all messages form one FIFO group, so the "line" source cannot select
        # them by group id.
        if self.group_id and not queue.is_strict_fifo:
            # A dead letter has left its FIFO group, so the "line" source does not find it.
            dead = [(name, key) for name, key in states if name == "dead_lettered"]
            return [("line", self.group_id), *dead]
        return states

    def matches_fields(self, message: PeekedMessage) -> bool:
        """Whether the message matches every field except `expr`."""
        return (
            message.state in self.states
            and self.message_id in ("", message.message_id)
            and self.group_id in ("", message.group_id)
            and self.subject in ("", message.subject)
            and self.properties.items() <= message.properties.items()
            and self.failure_group in ("", message.failure_group)
            and (not self.error or self.error.casefold() in _error_of(message).casefold())
        )


def _error_of(message: PeekedMessage) -> str:
    """Returns the message's latest error, in the same wording as its job's error."""
    reason, description = message.dead_letter_reason, message.dead_letter_description
    if reason in ("", removal.REASON_MAX_DELIVERIES):
        return message.last_error or description[: failure_causes.MAX_ERROR_CHARS] or reason
    return (f"{reason}: {description}" if description else reason)[: failure_causes.MAX_ERROR_CHARS]


def peek(
    queue_name: str,
    wanted: PeekCriteria,
    from_seq: int,
    limit: int,
    reserve: ReserveMemory | None = None,
) -> TransactionPlan[PeekedMessages]:
    """Returns up to `limit` messages, starting at `from_seq`, and the cursor for the next page. A
    `from_seq` of 0 starts at the beginning in either order. A returned cursor (`next_from_seq`) of
    0 means that no page follows.

    A page ends at 32 MiB, but has at least one message. A search also ends after `MAX_EXAMINED_MESSAGES`
    messages, or when its filter expression has used up its budget of work and time.

    `reserve` is a callback that reserves memory for the page, or raises. Raises NotFound,
    InvalidArgument for an invalid expression, and any error from `reserve`.
    """
    if not wanted.is_search:
        unfiltered: PeekedMessages = yield look(
            queue_name, wanted, from_seq, limit, reserve=reserve
        )
        return unfiltered
    compiled_filter: Filter = yield BlockingCall(partial(filters.compile_or_raise, wanted.expr))
    found = PeekedMessages(next_from_seq=from_seq)
    chunk_size, stopped = limit, False
    while not stopped:
        chunk: PeekedMessages = yield look(
            queue_name, wanted, found.next_from_seq, chunk_size, max_bytes=_CHUNK_BYTES
        )
        stopped = yield BlockingCall(
            partial(_filter_chunk, chunk, wanted, compiled_filter, found, limit)
        )
        stopped = stopped or not found.next_from_seq or found.examined >= MAX_EXAMINED_MESSAGES
        chunk_size = min(2 * chunk_size, _CHUNK)
    if reserve is not None:
        reserve(sum(map(size_with_dead_letter_text, found)))
    return found


def _filter_chunk(
    chunk: PeekedMessages,
    wanted: PeekCriteria,
    compiled_filter: Filter,
    found: PeekedMessages,
    limit: int,
) -> bool:
    """Adds the matching messages of a chunk to `found`, and moves the cursor of `found` past the
    messages that were examined. Returns True if the page is full or the filter has used up its
    budget."""
    budget = filters.build_filter_budget(chunk, 1, _FILTER_SECONDS)
    total_bytes = sum(map(size_with_dead_letter_text, found))
    found.next_from_seq = chunk.next_from_seq
    for index, message in enumerate(chunk):
        if wanted.matches_fields(message):
            try:
                filter_input = filters.build_filter_input(
                    message, message.enqueued_at_ms, message.visible_at_ms
                )
                matches = compiled_filter.matches(filter_input, budget)
            except Exception:  # As for a subscription, a filter that raises does not match.
                matches = False
                # If the filter raised because its budget is used up, end the page here, so that the
                # next page tries this message again. The chunk's first message already had a full
                # budget, so it is skipped instead; otherwise the search would never get past it.
                if budget.work < 0 and index:  # `work` is the remaining budget
                    return True
            if matches:
                found.append(message)
                total_bytes += size_with_dead_letter_text(message)
        found.examined += 1
        next_message = chunk[index + 1 : index + 2]
        found.next_from_seq = next_message[0].seq_number if next_message else chunk.next_from_seq
        if len(found) == limit or total_bytes >= MAX_RESPONSE_BYTES:
            return True
    return False


@operation(read_only=True)
def look(
    queue_name: str,
    wanted: PeekCriteria,
    from_seq: int,
    limit: int,
    *,
    max_bytes: int = 0,
    reserve: ReserveMemory | None = None,
) -> OperationSteps[PeekedMessages]:
    """Returns a page of the messages in the sources of `wanted`. It does not check the other
    conditions of `wanted`, so some messages might not match. A `max_bytes` of 0 means the size
    limit of a response."""
    check_nonempty_text(queue_name)
    resolve = require_queue if wanted.with_diagnostics else resolve_queue
    queue = yield from resolve(queue_name)
    if queue is None:
        return PeekedMessages()
    newest = wanted.newest_first
    start = from_seq or (MAX_INT64 if newest else 0)
    # The one number beyond `limit` shows whether another page follows.
    seqs = yield from find_seqs(
        queue, wanted.narrowest_sources(queue), start, limit + 1, newest_first=newest
    )
    rows, count = yield from read_page(SELECT_MESSAGES, seqs[:limit], reserve, max_bytes)
    now: int = yield GET_TIME
    messages = PeekedMessages(
        _peeked_message(row, queue, now, wanted.with_diagnostics) for row in rows
    )
    if wanted.with_diagnostics:
        yield from _add_failures(messages, queue)
    messages.sort(key=attrgetter("seq_number"), reverse=newest)
    if count < len(seqs):
        messages.next_from_seq = seqs[count - 1] + (-1 if newest else 1)
    return messages


def find_seqs(
    queue: Queue, sources: Sequence[tuple[str, str]], start: int, limit: int, *, newest_first: bool
) -> OperationSteps[list[int]]:
    """Returns up to `limit` sequence numbers from each source, starting at `start`, in sorted
    order. `sources` has the form that `PeekCriteria.narrowest_sources` returns."""
    lookup_values = dict(sources)
    if len(lookup_values) == 1:
        source_names, sql = (
            [*lookup_values],
            (SELECT_LATEST if newest_first else SELECT_EARLIEST)[sources[0][0]],
        )
    else:
        source_names, sql = (
            [*_SOURCES],
            SELECT_LATEST_OF_SEVERAL if newest_first else SELECT_EARLIEST_OF_SEVERAL,
        )
    parameters: list[int | str] = []
    for name in source_names:
        # Only a source whose condition has a placeholder takes a lookup value.
        lookup_parameters = [lookup_values.get(name, "")] if "?" in _SOURCES[name][0] else []
        parameters += queue.id, *lookup_parameters, start, limit if name in lookup_values else 0
    rows = yield Statement(sql, tuple(parameters))
    return sorted((seq for (seq,) in rows), reverse=newest_first)


def read_page(
    select: Sql, seqs: Sequence[int], reserve: ReserveMemory | None, max_bytes: int = 0
) -> OperationSteps[tuple[list[Row], int]]:
    """Reads as many of these messages as fit into one response. Returns their rows, and how many of
    `seqs` it has dealt with. There are fewer rows than that if messages have been deleted
    meanwhile. Raises any error from `reserve`."""
    size_by_seq = dict((yield Statement(SELECT_SIZES, (json.dumps(seqs),)))) if seqs else {}
    sizes = [(seq, size_by_seq.get(seq, 0)) for seq in seqs]
    count, total = count_rows_fitting_response(sizes, max_bytes)
    if reserve is not None:
        reserve(total)
    rows: list[Row] = []
    for portion in split_into_read_batches(sizes[:count]):
        rows += yield Statement(select, (json.dumps(portion),))
    return rows, count


def _peeked_message(row: Row, queue: Queue, now: int, explained: bool) -> PeekedMessage:
    message = PeekedMessage(*astuple(columns.message_from_row(row)))
    if explained:
        phase, head, group_head, message.dead_lettered_at_ms = row[columns.MESSAGE_COLUMN_COUNT :]
        # The job waits for other jobs or a signal ("blocked"), or for its limit ("limited").
        if phase in ("blocked", "limited"):
            message.hold = Hold(phase)
        else:
            message.hold = _hold_reason(message, queue, None if head else group_head, now)
    return message


def _add_failures(messages: Sequence[PeekedMessage], queue: Queue) -> OperationSteps[None]:
    """Fills in the latest failure and the failure group of the messages that have failed."""
    failed = {
        each.seq_number: each
        for each in messages
        if each.failure_count or each.dead_lettered_at_ms or each.state == "dead_lettered"
    }
    for row in (yield Statement(SELECT_FAILED, (json.dumps([*failed]),))) if failed else ():
        message = failed[row[0]]
        message.last_error, message.last_failed_at_ms = failure_causes.last_error_from_row(row[1:])
        if cause := failure_causes.cause_from_row(row[1:]):
            message.failure_group = cause.group_id(queue.name, message.subject)


def _hold_reason(message: PeekedMessage, queue: Queue, group_head: int | None, now: int) -> Hold:
    """Returns why a message is not being delivered. `group_head` is the sequence number of its FIFO
    group's head, if that is another message."""
    match message.state:
        case "scheduled":
            return Hold("scheduled", until_ms=message.visible_at_ms)
        case "locked":
            return Hold("locked", until_ms=message.locked_until_ms)
        case "active":
            if 0 < message.expires_at_ms <= now:
                return Hold("expired")
            if group_head is not None:
                return Hold("behind", seq_number=group_head)
            if queue.is_delivery_paused:  # the queue or its topic is paused
                return Hold("queue_paused" if queue.paused else "topic_paused")
            return Hold("ready")
    return Hold(message.state)


@operation(read_only=True)
def stats(queue_name: str) -> OperationSteps[QueueStats]:
    """Returns the counts by state, and the age of the oldest active or locked message. Raises
    NotFound."""
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    oldest_queries = [Statement(sql, (queue.id,)) for sql in SELECT_OLDEST_CANDIDATES.values()]
    [numbers], *oldest_rows = yield (Statement(COUNT_ALL, (queue.id,)), *oldest_queries)
    counts: dict[str, int] = dict(zip(MESSAGE_STATES, numbers, strict=True))
    enqueue_times = [at for rows in oldest_rows for (at,) in rows if at is not None]
    age = max(now - min(enqueue_times), 0) if enqueue_times else 0
    return QueueStats(
        queue=queue_name, total=sum(counts.values()), oldest_message_age_ms=age, **counts
    )


@operation(read_only=True)
def counts() -> OperationSteps[tuple[int, int]]:
    """Returns the numbers of plain queues and of subscriptions."""
    queues, subscriptions = yield (Statement(COUNT_QUEUES), Statement(COUNT_SUBSCRIPTIONS))
    return queues[0][0], subscriptions[0][0]
