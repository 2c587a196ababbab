"""Takes a batch of several callers' sends apart, if one of them is refused or needs a held lock.

Such a batch waits as a whole for mqlite's own transactions, which are short. Once an application's
transaction is seen to hold one of its keys, the batch is split into *parts*. A part has the sends of
one FIFO group, which must stay in order, or a single send without a group. The parts then continue
independently, and only a held one waits. Those that need no held key stay together, as the *free part*.

Several held groups never wait in one transaction. It would keep the locks of some while it waits for
the others, and so could deadlock with the application.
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
    """A batch has met a lock, and has stored nothing. `parts` numbers each message's part."""

    def __init__(self, parts: list[int]) -> None:
        super().__init__()
        self.parts = parts


def is_one_part(messages: Sequence[OutMessage]) -> bool:
    """Whether there is only one message, or all are in one FIFO group."""
    return len({each.group_id or index for index, each in enumerate(messages)}) <= 1


def number_parts(
    messages: Sequence[OutMessage], strict_indexes: Iterable[int], held_ids: Set[str]
) -> list[int]:
    """Returns the number of each message's part. `strict_indexes` are the messages that go to a
    `strict_fifo` queue, and `held_ids` the groups and message ids that an application holds."""
    groups = [message.group_id or index for index, message in enumerate(messages)]
    numbers = {groups[index]: STRICT_PART for index in strict_indexes}
    held_groups = {
        group
        for group, message in zip(groups, messages, strict=True)
        if message.group_id in held_ids or message.message_id in held_ids
    }
    # Unless a message is known to be held, any of them may be the cause, so none counts as free.
    if held_groups:
        free_part = len(messages) + 1
        numbers = dict.fromkeys({*groups} - held_groups, free_part) | numbers
    return [numbers.setdefault(group, number) for number, group in enumerate(groups, 1)]


def split(batch: Sequence[S], part_keys: Iterable[Hashable]) -> list[list[S]]:
    parts: dict[Hashable, list[S]] = {}
    for each, key in zip(batch, part_keys, strict=True):
        parts.setdefault(key, []).append(each)
    return [*parts.values()]


class BatchSender(ABC, Generic[S]):
    """Gives each send to one destination the outcome that it would have had alone."""

    @abstractmethod
    async def _store(self, batch: list[S], *, may_wait: bool) -> None:
        """Runs one transaction, and passes on its results. Without `may_wait`, raises SendsHeld."""

    @abstractmethod
    def _may_concern_one(self, error: BaseException, batch: list[S]) -> bool:
        """Whether a single send may have caused the error of its batch."""

    def _fail(self, send: S, error: BaseException) -> None:
        if not send.result_sink.done():
            send.result_sink.set_exception(error)

    async def try_batch(self, batch: list[S], *, may_wait: bool = False) -> list[list[S]]:
        """Returns the parts that a lock has left without an outcome."""
        if not (batch := [each for each in batch if not each.result_sink.done()]):
            return []
        try:
            await self._store(batch, may_wait=may_wait)
        except SendsHeld as held:
            return [batch] if may_wait else split(batch, held.parts)
        except BaseException as error:
            if may_wait and isinstance(error, Unavailable) and error.reason == "database_locked":
                return [batch]
            if len(batch) > 1 and self._may_concern_one(error, batch):
                return await self._try_one_by_one(batch, may_wait)
            for each in batch:
                self._fail(each, error)
        return []

    async def _try_one_by_one(self, batch: list[S], may_wait: bool) -> list[list[S]]:
        for index, send in enumerate(batch):
            if await self.try_batch([send], may_wait=may_wait):
                rest = batch[index:]
                return split(rest, (each.message.group_id or id(each) for each in rest))
        return []

    async def finish(self, parts: list[list[S]]) -> None:
        """Gives every send in these parts its outcome."""
        await asyncio.gather(*map(self._finish_part, parts))

    async def _finish_part(self, part: list[S]) -> None:
        held = await self.try_batch(part)
        if len(held) != 1:
            await self.finish(held)
            return
        # If the wait times out, the cause may be the key of one message, and not their group.
        for late in await self.try_batch(held[0], may_wait=True):
            held_groups = set()
            for send in late:
                message = send.message
                if (
                    len(late) == 1
                    or message.group_id in held_groups
                    or await self.try_batch([send])
                ):
                    self._fail(send, lock_timeout_error())
                    if not (message.message_id or getattr(message, "idempotency_key", "")):
                        held_groups.add(message.group_id)


def lock_timeout_error() -> Unavailable:
    text = "another transaction holds a required lock"
    return Unavailable(text, reason="database_locked", retry_after=1)
