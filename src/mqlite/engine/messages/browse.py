"""Read-only views of a queue: peek, search, and counts by state.

A *source* is an index range from which candidate messages are read in sequence order. The `line`
column names a message's FIFO group; see `state/fifo.py`.

Terms:
- `IN_STATE`: the SQL condition for each state's index range. Active messages have two ranges.
- `seq`: a message's sequence number, the key of its row.
- `reserve`: a callback that reserves memory for this many bytes before they are read, or raises.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `Plan` yields whole operations instead, each of which is one transaction.
`Work` runs a slow function outside any transaction.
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
from mqlite.engine.catalog import Queue, existing_queue, resolve_queue
from mqlite.engine.content import ReserveMemory
from mqlite.engine.names import check_present
from mqlite.engine.sizes import LISTED_SIZE, listed_size_of, page, portions
from mqlite.engine.state import failure_causes, job_state, removal
from mqlite.engine.state.fifo import IN_STATE, count_sql, index_ranges
from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, Plan, Row, Statement, Steps, Work, operation
from mqlite.types.integers import MAX_INT64
from mqlite.types.limits import RESPONSE_BODY_BYTES
from mqlite.types.messages import STATES, Hold, PeekedMessage, PeekedMessages
from mqlite.types.queues import QueueStats

if TYPE_CHECKING:
    from mqlite.expr.message import Filter

MAX_EXAMINED: Final = 10_000
"""A search stops after about this many messages, and returns a cursor."""
_CHUNK: Final = 1_000
_CHUNK_BYTES: Final = 8 * 1024 * 1024
_FILTER_SECONDS: Final = 0.2
"""The processor time that a filter may spend on one chunk."""

SORT_KEYS: Final = dict.fromkeys(IN_STATE, "seq") | {"locked": "+seq"}
"""The sort key for each state. Locked messages are indexed only by deadline, because every claim
would pay for another index. Few are locked at a time, so sorting them is cheap. The unary plus stops
the planner from scanning the whole table in sequence order."""
FAILING: Final = {
    "dead_lettered": IN_STATE["dead_lettered"],
    "retrying": "failure_count > 0 AND state <> 'dead_lettered'",
}
"""The SQL conditions for the two kinds of message that have failed."""
_SOURCES: Final = {
    "retrying": (FAILING["retrying"], "seq"),
    **{range_name: (IN_STATE[range_name], seq) for range_name, seq in SORT_KEYS.items()},
    "line": ("line = ?", "seq"),
    "id": ("message_id = ? AND message_id <> ''", "+seq"),
}
"""The SQL condition and sort key of each source: retrying messages, each state, one FIFO group, and
one message id."""
SELECT_EARLIEST: Final = {
    source: Sql.no_lock(f"""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND {condition} AND {seq} >= ? ORDER BY {seq} LIMIT ?
    """)
    for source, (condition, seq) in _SOURCES.items()
}
"""For each source, selects sequence numbers in ascending order; `SELECT_LATEST` does so in
descending order. Parameters: the queue id, the lookup key if the source has one, the first number,
and a limit."""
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
"""These read all sources in one statement. Between two statements, a message could change its state
and be missed by both. An unwanted source gets a limit of 0."""
SELECT_SIZES: Final = Sql.no_lock(f"""
    SELECT seq, {LISTED_SIZE} FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")
SELECT_MESSAGES: Final = Sql.no_lock(f"""
    SELECT {columns.PEEKED}, {job_state.PHASE}, head, (
               SELECT h.seq FROM mqlite_messages AS h
                WHERE h.queue_id = mqlite_messages.queue_id AND h.line = mqlite_messages.line
                  AND h.head = 1),
           dead_lettered_at
      FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")
"""Selects messages, followed by what explains their state: the job's phase, `head`, the first
message of the FIFO group, and the time of dead-lettering."""
SELECT_FAILED: Final = Sql.no_lock(f"""
    SELECT m.seq, {failure_causes.COLUMNS} FROM mqlite_messages AS m {failure_causes.LATEST_FAILURE}
     WHERE m.seq IN (SELECT value FROM json_each(?))
""")
COUNT: Final = {state: Sql.no_lock(f"SELECT {count_sql(state)}") for state in STATES}
COUNT_ALL: Final = Sql.no_lock(f"SELECT {', '.join(map(count_sql, STATES))}")
"""Counts all states in one statement. Between two statements, a message could change its state and
be missed by both."""
OLDEST: Final = {
    range_name: Sql.no_lock(f"""
    SELECT enqueued_at FROM mqlite_messages
     WHERE queue_id = ? AND {IN_STATE[range_name]} ORDER BY {SORT_KEYS[range_name]} LIMIT 1
    """)
    for range_name in index_ranges(("active", "locked"))
} | {
    "next job": Sql.no_lock("""
    SELECT CASE WHEN job_id <> '' THEN enqueued_at END FROM mqlite_messages
     WHERE queue_id = ? AND state = 'active' AND head = 1 ORDER BY priority DESC, sort_at, seq LIMIT 1
    """)
}
"""Statements that find candidates for the oldest message, mostly by lowest sequence number. A job's
age restarts when it is unblocked, so the lowest number may belong to a young job. That is why the
next job to be claimed is a candidate too."""
COUNT_QUEUES: Final = Sql.no_lock(
    "SELECT count(*) FROM mqlite_queues WHERE deleted_at IS NULL AND kind = 'queue'"
)
COUNT_SUBSCRIPTIONS: Final = Sql.no_lock("SELECT count(*) FROM mqlite_subscriptions")


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """The filter and order of a peek. An empty field matches every message.

    With `explained`, each message also reports why it is not being delivered and its latest
    failure, and an unknown queue raises NotFound. Without it, an unknown queue appears empty.
    """

    states: Sequence[str] = STATES
    newest_first: bool = False
    explained: bool = False
    message_id: str = ""
    group_id: str = ""
    subject: str = ""
    properties: dict[str, str] = {}
    expr: str = ""
    error: str = ""
    failure_group: str = ""

    @property
    def searched(self) -> bool:
        """Whether this is a search: the filter has conditions besides the state, so each message
        must be examined."""
        return (
            any((self.message_id, self.group_id, self.subject, self.properties, self.expr.strip()))
            or self.failing
        )

    @property
    def failing(self) -> bool:
        """Whether only dead letters and retrying messages can match."""
        return bool(self.error or self.failure_group)

    def sources(self, queue: Queue) -> Sequence[tuple[str, str]]:
        """Returns the narrowest sources that contain all matching messages, each with its lookup
        key."""
        if self.message_id:
            return [("id", self.message_id)]
        if self.failing:
            kinds = {"dead_lettered" if s == "dead_lettered" else "retrying" for s in self.states}
            return [(range_name, "") for range_name in FAILING if range_name in kinds]
        states = [(range_name, "") for range_name in index_ranges(self.states)]
        if self.group_id and not queue.strict:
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
    if reason in ("", removal.MAX_DELIVERIES):
        return message.last_error or description[: failure_causes.ERROR_CHARS] or reason
    return (f"{reason}: {description}" if description else reason)[: failure_causes.ERROR_CHARS]


def peek(
    queue_name: str, wanted: Wanted, from_seq: int, limit: int, reserve: ReserveMemory | None = None
) -> Plan[PeekedMessages]:
    """Returns up to `limit` messages, starting at `from_seq`, and the cursor for the next page. A
    `from_seq` of 0 starts at the beginning in either order.

    A page ends at 32 MiB, but has at least one message. A search also ends after `MAX_EXAMINED`
    messages, or when its filter expression has used up its budget. Raises NotFound, InvalidArgument
    for an invalid expression, and any error from `reserve`.
    """
    if not wanted.searched:
        unfiltered: PeekedMessages = yield look(
            queue_name, wanted, from_seq, limit, reserve=reserve
        )
        return unfiltered
    compiled_filter: Filter = yield Work(partial(filters.compile_or_raise, wanted.expr))
    matches = PeekedMessages(next_from_seq=from_seq)
    chunk_size, stopped = limit, False
    while not stopped:
        chunk: PeekedMessages = yield look(
            queue_name, wanted, matches.next_from_seq, chunk_size, max_bytes=_CHUNK_BYTES
        )
        stopped = yield Work(partial(_filter_chunk, chunk, wanted, compiled_filter, matches, limit))
        stopped = stopped or not matches.next_from_seq or matches.examined >= MAX_EXAMINED
        chunk_size = min(2 * chunk_size, _CHUNK)
    if reserve is not None:
        reserve(sum(map(listed_size_of, matches)))
    return matches


def _filter_chunk(
    chunk: PeekedMessages,
    wanted: Wanted,
    compiled_filter: Filter,
    found: PeekedMessages,
    limit: int,
) -> bool:
    """Adds the matching messages of a chunk to `found`, and moves its cursor past the examined
    ones. Returns True if the page is full or the filter has used up its budget."""
    budget = filters.budget_of(chunk, 1, _FILTER_SECONDS)
    total_bytes = sum(map(listed_size_of, found))
    found.next_from_seq = chunk.next_from_seq
    for index, message in enumerate(chunk):
        if wanted.matches_fields(message):
            try:
                sample = filters.input_of(message, message.enqueued_at_ms, message.visible_at_ms)
                matches = compiled_filter.matches(sample, budget)
            except Exception:  # As for a subscription, a filter that raises does not match.
                matches = False
                # The budget is used up, so the next page starts at this message. The first message
                # is never retried in this way, so that the search makes progress.
                if budget.work < 0 and index:
                    return True
            if matches:
                found.append(message)
                total_bytes += listed_size_of(message)
        found.examined += 1
        next_message = chunk[index + 1 : index + 2]
        found.next_from_seq = next_message[0].seq_number if next_message else chunk.next_from_seq
        if len(found) == limit or total_bytes >= RESPONSE_BODY_BYTES:
            return True
    return False


@operation(reads=True)
def look(
    queue_name: str,
    wanted: Wanted,
    from_seq: int,
    limit: int,
    *,
    max_bytes: int = 0,
    reserve: ReserveMemory | None = None,
) -> Steps[PeekedMessages]:
    """Returns a page of the filter's sources. It may include messages that do not match the
    filter."""
    check_present(queue_name)
    resolve = existing_queue if wanted.explained else resolve_queue
    queue = yield from resolve(queue_name)
    if queue is None:
        return PeekedMessages()
    newest = wanted.newest_first
    start = from_seq or (MAX_INT64 if newest else 0)
    seqs = yield from find_seqs(queue, wanted.sources(queue), start, limit + 1, newest=newest)
    rows, count = yield from read_page(SELECT_MESSAGES, seqs[:limit], reserve, max_bytes)
    now: int = yield NOW
    messages = PeekedMessages(_peeked_message(row, queue, now, wanted.explained) for row in rows)
    if wanted.explained:
        yield from _add_failures(messages, queue)
    messages.sort(key=attrgetter("seq_number"), reverse=newest)
    if count < len(seqs):
        messages.next_from_seq = seqs[count - 1] + (-1 if newest else 1)
    return messages


def find_seqs(
    queue: Queue, sources: Sequence[tuple[str, str]], start: int, limit: int, *, newest: bool
) -> Steps[list[int]]:
    """Returns up to `limit` sequence numbers from each source, starting at `start`, in sorted
    order. `sources` has the form that `Wanted.sources` returns."""
    keys = dict(sources)
    if len(keys) == 1:
        names, sql = [*keys], (SELECT_LATEST if newest else SELECT_EARLIEST)[sources[0][0]]
    else:
        names, sql = [*_SOURCES], SELECT_LATEST_OF_SEVERAL if newest else SELECT_EARLIEST_OF_SEVERAL
    parameters: list[int | str] = []
    for name in names:
        # Only a source whose condition has a placeholder takes a lookup key.
        key = [keys.get(name, "")] if "?" in _SOURCES[name][0] else []
        parameters += queue.id, *key, start, limit if name in keys else 0
    rows = yield Statement(sql, tuple(parameters))
    return sorted((seq for (seq,) in rows), reverse=newest)


def read_page(
    select: Sql, seqs: Sequence[int], reserve: ReserveMemory | None, max_bytes: int = 0
) -> Steps[tuple[list[Row], int]]:
    """Reads as many of these messages as fit into one response. Returns their rows, and how many of
    `seqs` that covers. Raises any error from `reserve`."""
    size_by_seq = dict((yield Statement(SELECT_SIZES, (json.dumps(seqs),)))) if seqs else {}
    sizes = [(seq, size_by_seq.get(seq, 0)) for seq in seqs]
    count, total = page(sizes, max_bytes)
    if reserve is not None:
        reserve(total)
    rows: list[Row] = []
    for portion in portions(sizes[:count]):
        rows += yield Statement(select, (json.dumps(portion),))
    return rows, count


def _peeked_message(row: Row, queue: Queue, now: int, explained: bool) -> PeekedMessage:
    message = PeekedMessage(*astuple(columns.message(row)))
    if explained:
        phase, head, group_head, message.dead_lettered_at_ms = row[columns.WIDTH :]
        if phase in ("blocked", "limited"):
            message.hold = Hold(phase)
        else:
            message.hold = _hold_reason(message, queue, None if head else group_head, now)
    return message


def _add_failures(messages: Sequence[PeekedMessage], queue: Queue) -> Steps[None]:
    """Fills in the latest failure and the failure group of the messages that have failed."""
    failed = {
        each.seq_number: each
        for each in messages
        if each.failure_count or each.dead_lettered_at_ms or each.state == "dead_lettered"
    }
    for row in (yield Statement(SELECT_FAILED, (json.dumps([*failed]),))) if failed else ():
        message = failed[row[0]]
        message.last_error, message.last_failed_at_ms = failure_causes.last_error(row[1:])
        if cause := failure_causes.cause(row[1:]):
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
            if queue.held_back:
                return Hold("queue_paused" if queue.paused else "topic_paused")
            return Hold("ready")
    return Hold(message.state)


@operation(reads=True)
def stats(queue_name: str) -> Steps[QueueStats]:
    """Returns the counts by state, and the age of the oldest active or locked message. Raises
    NotFound."""
    queue = yield from existing_queue(queue_name)
    now: int = yield NOW
    oldest_queries = [Statement(sql, (queue.id,)) for sql in OLDEST.values()]
    [numbers], *oldest_rows = yield (Statement(COUNT_ALL, (queue.id,)), *oldest_queries)
    counts: dict[str, int] = dict(zip(STATES, numbers, strict=True))
    enqueue_times = [at for rows in oldest_rows for (at,) in rows if at is not None]
    age = max(now - min(enqueue_times), 0) if enqueue_times else 0
    return QueueStats(
        queue=queue_name, total=sum(counts.values()), oldest_message_age_ms=age, **counts
    )


@operation(reads=True)
def counts() -> Steps[tuple[int, int]]:
    """Returns the numbers of plain queues and of subscriptions."""
    queues, subscriptions = yield (Statement(COUNT_QUEUES), Statement(COUNT_SUBSCRIPTIONS))
    return queues[0][0], subscriptions[0][0]
