"""Reads the scheduled tasks of a worker's queues, for the search in `revocations.py`."""

from __future__ import annotations

import json
from array import array
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator, Set
from contextlib import suppress
from itertools import compress, count
from typing import Any, Final, NamedTuple

import msgspec
from celery.utils.functional import maybe_list

from mqlite.errors import NotFound
from mqlite.integrations.celery import envelope
from mqlite.integrations.celery.database import SharedDatabase
from mqlite.integrations.celery.queues import QueueAdmin
from mqlite.types.messages import MessageData
from mqlite.wire.celery import ENVELOPE_PROPERTY

_OVERLAP: Final = 500
"""How many of a queue's newest tasks the next read covers again. On PostgreSQL, a task can appear
among them, because it gets its sequence number before its transaction commits."""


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


class _TaskIndex:
    """Finds the sequence numbers of one queue's tasks by the hash of an id or stamp. An entry takes
    16 bytes, so that a million tasks stay small."""

    def __init__(self) -> None:
        self._hashes, self._seq_numbers = array("q"), array("q")

    def add(self, task: ScheduledTask) -> None:
        for label in (task.id, *task.stamps):
            self._hashes.append(_hash(label))
            self._seq_numbers.append(task.seq_number)

    def take(self, hashes: Set[int]) -> Iterator[int]:
        """Yields each candidate until the caller has once handled it without an error."""
        for position in compress(count(), map(hashes.__contains__, self._hashes)):
            yield self._seq_numbers[position]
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
        self._overlap = 0 if database.address.kind == "sqlite" else _OVERLAP
        self._next_seq_by_queue: dict[str, int] = {}
        self._index_by_queue: defaultdict[str, _TaskIndex] = defaultdict(_TaskIndex)

    def read_all(self, queues: Iterable[str]) -> Iterator[ScheduledTask]:
        self._next_seq_by_queue.clear()
        self._index_by_queue.clear()
        return self._read_new(queues)

    def read_matching_and_new(
        self, queues: Iterable[str], labels: Iterable[object]
    ) -> Iterator[ScheduledTask]:
        """Yields the tasks whose id or stamp is among `labels`, and those that were scheduled since
        the last read."""
        hashes = {*map(_hash, labels)}
        for queue, index in self._index_by_queue.items():
            for seq_number in index.take(hashes):
                if message := self.peek(queue, seq_number):
                    yield _to_task(queue, message)
        yield from self._read_new(queues)

    def peek(self, queue: str, seq_number: int) -> MessageData | None:
        """Returns the whole message, or None if it is no longer scheduled."""
        mq = self._database.mq
        with suppress(NotFound):  # The queue was deleted.
            for message in mq.peek(queue, state="scheduled", from_seq=seq_number, max_messages=1):
                if message.seq_number == seq_number:
                    return message
        return None

    def _read_new(self, queues: Iterable[str]) -> Iterator[ScheduledTask]:
        admin = self._database.get_or_create_service(QueueAdmin)
        for queue in queues:
            from_seq = self._next_seq_by_queue.get(queue, 0)
            newest: deque[ScheduledTask] = deque()
            with suppress(NotFound):  # The queue was deleted.
                for message in admin.peek_all(queue, from_seq, state="scheduled"):
                    newest.append(_to_task(queue, message))
                    yield newest[-1]
                    # This follows the yield, so that a search that fails gets the task again.
                    if len(newest) > self._overlap:
                        task = newest.popleft()
                        self._next_seq_by_queue[queue] = task.seq_number + 1
                        self._index_by_queue[queue].add(task)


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
