"""Takes a batch of several callers' sends apart, if one of them is refused or needs a locked key.

A *batch* is a list of single sends to one queue or topic that share a transaction. The async client
forms batches in `client/send_batching.py`, and an embedded handle in `embedded/send_batching.py`.
The callers know nothing of each other, so one's bad message or lock must not fail the others.

A bad message, such as one that is too large, makes the whole transaction fail. The sends are then
tried one by one, in order, and only the bad one gets an error. A conflict of a message's id fails no
transaction: it is only that send's result. On SQLite, where no key is ever locked, an embedded handle
retries the sends itself, without this module.

A send may need the lock of a *key*, such as its FIFO group or its message id. A batch waits as a
whole for mqlite's own transactions, which are short. But on PostgreSQL an application's transaction
can keep a key for a long time. The key is then *locked*, as are the sends that need it. A batch that
meets a locked key stores nothing, and is split into *parts*:

- All sends to `strict_fifo` queues form one part, with the other sends of their groups.
- Each other locked FIFO group is a part, and so is each locked send without a group.
- The remaining sends stay together, as the *free part*. If it is not known which sends are locked,
  there is no free part: each group, and each send without a group, is a part of its own.

Each part is tried again, and waits for its lock only if it is still locked. For example, a batch has
the sends a1, b1, a2 and c1, whose letters are their groups, and an application holds group a. The
free part [b1, c1] is stored immediately. The part [a1, a2] is stored when the application's
transaction ends, or fails with Unavailable if its wait times out.

The sends of one part keep their order. Different parts can overtake each other.

Several locked groups never wait in one transaction. It would keep the locks of some while it waits
for the others, and so could deadlock with the application.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Sequence, Set
from typing import Any, Final, Generic, TypeVar

import msgspec

from mqlite.errors import Unavailable
from mqlite.runtime.lazy_imports import asyncio
from mqlite.types.messages import OutMessage

STRICT_PART: Final = 0
"""The number of the part that goes to `strict_fifo` queues."""


class SingleSend(msgspec.Struct):
    message: OutMessage
    result_sink: Any
    """A future, or a similar object. Its `done()` is also true if the sender has canceled."""


S = TypeVar("S", bound=SingleSend)


class SendsHeld(Exception):
    """A batch has met a lock, and has stored nothing. `parts` has a number for each message, and
    messages with equal numbers form a part."""

    def __init__(self, parts: list[int]) -> None:
        super().__init__()
        self.parts = parts


def is_one_group(messages: Sequence[OutMessage]) -> bool:
    """Whether there is only one message, or all are in one FIFO group."""
    return len({each.group_id or index for index, each in enumerate(messages)}) <= 1


def number_parts(
    messages: Sequence[OutMessage], strict_indexes: Iterable[int], locked_ids: Set[str]
) -> list[int]:
    """Returns the number of each message's part. `strict_indexes` are the messages that go to a
    `strict_fifo` queue, and `locked_ids` the groups and message ids that an application holds.

    For the groups a, b, a and c, of which a is locked, the result is [1, 5, 1, 5]. A part has the
    position of its first message as its number, and the free part the number after the last.
    """
    groups = [message.group_id or index for index, message in enumerate(messages)]
    numbers = {groups[index]: STRICT_PART for index in strict_indexes}
    locked_groups = {
        group
        for group, message in zip(groups, messages, strict=True)
        if message.group_id in locked_ids or message.message_id in locked_ids
    }
    # Unless a message is known to be locked, any of them may be the cause, so none counts as free.
    if locked_groups:
        free_part = len(messages) + 1
        numbers = dict.fromkeys({*groups} - locked_groups, free_part) | numbers
    return [numbers.setdefault(group, number) for number, group in enumerate(groups, 1)]


def split(batch: Sequence[S], part_keys: Iterable[Hashable]) -> list[list[S]]:
    """Returns one part for each distinct key. Each part keeps the order of the batch."""
    parts: dict[Hashable, list[S]] = {}
    for each, key in zip(batch, part_keys, strict=True):
        parts.setdefault(key, []).append(each)
    return [*parts.values()]


class BatchSender(ABC, Generic[S]):
    """Gives each send to one destination the outcome that it would have had alone."""

    @abstractmethod
    async def _store(self, batch: list[S], *, may_wait: bool) -> None:
        """Stores the batch in one transaction, and gives each send its result. If a key is locked,
        it waits only if `may_wait` is set, and otherwise raises SendsHeld."""

    @abstractmethod
    def _may_concern_one(self, error: BaseException, batch: list[S]) -> bool:
        """Whether a single send may have caused the error of its batch."""

    def _fail(self, send: S, error: BaseException) -> None:
        if not send.result_sink.done():
            send.result_sink.set_exception(error)

    async def try_batch(self, batch: list[S], *, may_wait: bool = False) -> list[list[S]]:
        """Tries to store the sends, and gives each its result or error, unless a lock stops it.

        Returns the parts that a lock has left without an outcome. With `may_wait`, these are the
        sends whose wait has timed out.
        """
        if not (batch := [each for each in batch if not each.result_sink.done()]):
            return []
        try:
            await self._store(batch, may_wait=may_wait)
        except SendsHeld as error:
            return [batch] if may_wait else split(batch, error.parts)
        except BaseException as error:
            if may_wait and isinstance(error, Unavailable) and error.reason == "database_locked":
                return [batch]
            if len(batch) > 1 and self._may_concern_one(error, batch):
                return await self._try_one_by_one(batch, may_wait)
            for each in batch:
                self._fail(each, error)
        return []

    async def _try_one_by_one(self, batch: list[S], may_wait: bool) -> list[list[S]]:
        """Finds the bad message of a refused batch. If a send meets a lock, this returns it and all
        later sends as parts, so that none overtakes it in its group."""
        for index, send in enumerate(batch):
            if await self.try_batch([send], may_wait=may_wait):
                rest = batch[index:]
                return split(rest, (each.message.group_id or id(each) for each in rest))
        return []

    async def finish(self, parts: list[list[S]]) -> None:
        """Gives every send in these parts its outcome. The parts run concurrently."""
        await asyncio.gather(*map(self._finish_part, parts))

    async def _finish_part(self, part: list[S]) -> None:
        """Tries the part without waiting, then waits for its lock, and at last tries each send."""
        parts = await self.try_batch(part)
        if len(parts) != 1:  # Either every send has its outcome, or the part was split further.
            await self.finish(parts)
            return
        for timed_out in await self.try_batch(parts[0], may_wait=True):
            await self._give_last_tries(timed_out)

    async def _give_last_tries(self, part: list[S]) -> None:
        """Finishes a part whose wait has timed out. The cause may be the key of one message, and
        not their group. So each send gets a last try, unless it is already known to be locked."""
        locked_groups = set()
        for send in part:
            message = send.message
            is_locked = len(part) == 1 or message.group_id in locked_groups
            if not is_locked:
                is_locked = bool(await self.try_batch([send]))
            if is_locked:
                self._fail(send, lock_timeout_error())
                # Without a key of its own, only the send's group can have been locked.
                if not (message.message_id or getattr(message, "idempotency_key", "")):
                    locked_groups.add(message.group_id)


def lock_timeout_error() -> Unavailable:
    text = "another transaction holds a required lock"
    return Unavailable(text, reason="database_locked", retry_after=1)
