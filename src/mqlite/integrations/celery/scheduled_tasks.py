"""Reads the scheduled tasks of a worker's queues, for the search in `revocations.py`."""

from __future__ import annotations

import json
from array import array
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator, Set
from contextlib import suppress
from itertools import compress, count, groupby
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
from celery.utils.functional import maybe_list

from mqlite.errors import NotFound
from mqlite.integrations.celery import envelope
from mqlite.integrations.celery.database import SharedDatabase
from mqlite.integrations.celery.queues import QueueAdmin
from mqlite.types.limits import MAX_PEEK_MESSAGES
from mqlite.types.messages import MessageData
from mqlite.wire.celery import ENVELOPE_PROPERTY

_OVERLAP: Final = 500
"""How many of a queue's newest tasks the next read covers again. On PostgreSQL, a task can appear
among them, because it gets its sequence number before its transaction commits."""
_BLOCK_ENTRIES: Final = 100
"""Matches within one block of the index share a read, because a stamp can match very many tasks."""


class _UnstampedHeaders(msgspec.Struct):
    task: str
    id: str
    stamped_headers: tuple[()] | None = None


_UNSTAMPED_ENVELOPE: Final = msgspec.json.Decoder(
    tuple[msgspec.Raw, _UnstampedHeaders, msgspec.Raw]
)
"""Decodes the usual task several times as fast as kombu, whose decoder would dominate a search."""


class ScheduledTask(NamedTuple):
    queue: str
    seq_number: int
    id: Hashable
    """None if the message is no task, or a malformed one."""
    stamps: tuple[tuple[str, Any], ...] = ()
    """The name and value of each stamp."""


class _TaskRange(NamedTuple):
    """Neighboring tasks of a queue, from the first to the last match in a block of the index."""

    first_seq: int
    last_seq: int
    entry_count: int


class _TaskIndex:
    """Finds the sequence numbers of one queue's tasks by the hash of an id or stamp. An entry takes
    16 bytes, so that a million tasks stay small."""

    def __init__(self) -> None:
        self._hashes, self._seq_numbers = array("q"), array("q")

    def add(self, task: ScheduledTask) -> None:
        for label in (task.id, *task.stamps):
            self._hashes.append(_hash(label))
            self._seq_numbers.append(task.seq_number)

    def take(self, hashes: Set[int]) -> Iterator[_TaskRange]:
        """Yields the ranges that have matches, in order. The index forgets a range's matches once
        the caller has handled it without an error."""
        matches = compress(count(), map(hashes.__contains__, self._hashes))
        for _, block in groupby(matches, lambda position: position // _BLOCK_ENTRIES):
            positions = [*block]
            first, last = positions[0], positions[-1]
            yield _TaskRange(self._seq_numbers[first], self._seq_numbers[last], last - first + 1)
            for position in positions:
                self._hashes[position] = -1  # Python never uses this hash.


def _hash(label: object) -> int:
    try:
        return hash(label)
    except TypeError:  # A stamp's value can be any JSON.
        return hash(json.dumps(label, sort_keys=True, default=str))


class ScheduledTaskReader:
    """Indexes the tasks that it reads, so that it can later find one without reading all."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        self.can_miss_tasks = database.address.kind != "sqlite"
        """Whether tasks can commit out of order, so that only `read_all` is sure to find one."""
        self._overlap = _OVERLAP if self.can_miss_tasks else 0
        self._next_seq_by_queue: dict[str, int] = {}
        self._index_by_queue: defaultdict[str, _TaskIndex] = defaultdict(_TaskIndex)

    def read_all(self, queues: Iterable[str]) -> Iterator[ScheduledTask]:
        self._next_seq_by_queue.clear()
        self._index_by_queue.clear()
        return self._read_new(queues)

    def read_matching_and_new(
        self, queues: Iterable[str], labels: Iterable[object]
    ) -> Iterator[ScheduledTask]:
        """Yields the tasks whose id or stamp is among `labels`, some of their neighbors, and those
        that were scheduled since the last read."""
        hashes = {*map(_hash, labels)}
        for queue, index in self._index_by_queue.items():
            yield from self._read_ranges(queue, index.take(hashes))
        yield from self._read_new(queues)

    def peek(self, queue: str, seq_number: int) -> MessageData | None:
        """Returns the whole message, or None if it is no longer scheduled."""
        mq = self._database.mq
        with suppress(NotFound):  # The queue was deleted.
            for message in mq.peek(queue, state="scheduled", from_seq=seq_number, max_messages=1):
                if message.seq_number == seq_number:
                    return message
        return None

    def _read_ranges(self, queue: str, ranges: Iterable[_TaskRange]) -> Iterator[ScheduledTask]:
        last_read_seq: float = 0
        for first_seq, last_seq, entry_count in ranges:
            if last_seq <= last_read_seq:
                continue  # An earlier read has passed this range, because tasks have left the queue.
            for task in self._read(queue, first_seq, entry_count):
                yield task
                last_read_seq = task.seq_number
                if last_read_seq >= last_seq:
                    break
            else:
                last_read_seq = inf  # The queue has no further tasks.

    def _read_new(self, queues: Iterable[str]) -> Iterator[ScheduledTask]:
        for queue in queues:
            newest: deque[ScheduledTask] = deque()
            for task in self._read(queue, self._next_seq_by_queue.get(queue, 0), MAX_PEEK_MESSAGES):
                yield task
                # This follows the yield, so that a search that fails gets the task again.
                newest.append(task)
                if len(newest) > self._overlap:
                    oldest = newest.popleft()
                    self._next_seq_by_queue[queue] = oldest.seq_number + 1
                    self._index_by_queue[queue].add(oldest)

    def _read(self, queue: str, from_seq: int, page_size: int) -> Iterator[ScheduledTask]:
        admin = self._database.get_or_create_service(QueueAdmin)
        with suppress(NotFound):  # The queue was deleted.
            for message in admin.peek_all(queue, from_seq, page_size, state="scheduled"):
                yield _to_task(queue, message)


def _to_task(queue: str, message: MessageData) -> ScheduledTask:
    position = queue, message.seq_number
    with suppress(KeyError, ValueError, msgspec.DecodeError):
        _, usual, _ = _UNSTAMPED_ENVELOPE.decode(message.properties[ENVELOPE_PROPERTY])
        return ScheduledTask(*position, usual.id)
    _, headers, _ = envelope.unpack(message)
    task_id, stamps = None, []
    try:
        if "task" in headers and isinstance(headers["id"], Hashable):
            task_id = headers["id"]
            for name in headers.get("stamped_headers") or ():
                stamps += [(name, each) for each in maybe_list(headers["stamps"].get(name)) or ()]
    except (AttributeError, KeyError, TypeError):
        pass  # One malformed task must not end the search.
    return ScheduledTask(*position, task_id, (*stamps,))
