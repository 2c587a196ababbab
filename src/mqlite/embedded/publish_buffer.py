"""The buffer behind `publish(wait=False)`: it accepts messages in memory and writes them in
batches."""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from time import monotonic
from typing import ClassVar, Final, NamedTuple
from weakref import WeakSet

import msgspec

from mqlite.engine.catalog import Topic, existing_topic, no_topic
from mqlite.engine.messages import delivery_status, publishing
from mqlite.engine.messages.routing import Routes
from mqlite.engine.messages.send import weight
from mqlite.engine.steps import Operation, Steps
from mqlite.errors import Closed, MqliteError, NotFound, OutcomeUnknown, Unavailable
from mqlite.observation.publishing import BufferMeter, FlushResult
from mqlite.runtime import forks
from mqlite.runtime.interrupts import undisturbed
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.safe_logging import get_logger
from mqlite.runtime.threads import daemon
from mqlite.stores.futures import Waiter
from mqlite.stores.store import Store
from mqlite.types.messages import Publication, Published

LOGGER: Final = get_logger("mqlite.publishing")
_AT_ONCE: Final = 1000
"""So many messages are written in one operation."""
_GATHER_S: Final = 0.05
"""Between two operations: what comes meanwhile costs much less in one."""
_AGAIN_S: Final = 0.1
_MOST_AGAIN_S: Final = 1.0
_CLOSE_S: Final = 10.0
"""For so long a queue that is closed tries in vain to write what is left."""
_started: Final[WeakSet[BackgroundPublisher]] = WeakSet()
"""Their threads keep them, also where the program has dropped its handle."""


class Pending(NamedTuple):
    """What may wait to be written at once; one request that is more is taken where none waits."""

    messages: int = 100_000
    bytes: int = 256 * 1024 * 1024


class Admitted(msgspec.Struct, eq=False):
    """Messages whose sender has his answer, and which are still to be written. The name of the
    topic may be another one's by then. `single`: each has a sender of its own."""

    topic: Topic
    messages: Sequence[Publication]
    routes: Routes | None
    size: int
    single: bool = False
    at: float = msgspec.field(default_factory=monotonic)

    def parts(self) -> list[Admitted]:
        """What may be refused without the rest."""
        if not self.single:
            return [self]
        return [
            Admitted(self.topic, [each], self.routes, weight([each]), at=self.at)
            for each in self.messages
        ]


def _alike(admitted: Admitted) -> tuple[str, int]:
    """Equal for what can be published together: what filters have routed stays by itself."""
    return admitted.topic.uuid, id(admitted.routes)


class BackgroundPublisher:
    """Writes what was admitted, in its order, each message once, on a thread that the first one
    starts. A database that cannot be written to is tried again until the queue is closed. Safe to
    share between threads."""

    exiting: ClassVar[bool] = False
    """Whether the program ends. Nothing flushes after that, so callers must write at once."""

    def __init__(self, store: Store, max_message_bytes: int, most: Pending) -> None:
        self._store = store
        self._process = forks.pid
        self._max_message_bytes = max_message_bytes
        self._most = most
        self._lock = threading.Lock()
        self._waiting: queue.SimpleQueue[Admitted | None] = queue.SimpleQueue()
        """None is the last."""
        self._finished = False
        self._give_up_at = math.inf
        self._thread: threading.Thread | None = None
        self._rounds: dict[
            tuple[asyncio.AbstractEventLoop, str], list[tuple[Publication, Waiter]]
        ] = {}
        self.messages = 0
        self.bytes = 0
        self.meter = BufferMeter()

    def add(
        self, loop: asyncio.AbstractEventLoop, topic: Topic, message: Publication, waiter: Waiter
    ) -> None:
        """`admit` for a waiter, who is told on the running `loop`. What the loop reads in one round is
        taken, and answered, at once: a client that is woken by each answer costs a fifth more."""
        key = loop, topic.uuid
        if key not in self._rounds:
            loop.call_soon(lambda: self._admit_round(topic, self._rounds.pop(key)))
            self._rounds[key] = []
        self._rounds[key].append((message, waiter))

    def _admit_round(self, topic: Topic, gathered: list[tuple[Publication, Waiter]]) -> None:
        try:
            answers = self.admit(topic, [message for message, _ in gathered], single=True)
        except Exception as error:
            if len(gathered) == 1:
                gathered[0][1].set_exception(error)
            else:  # it may be about one of them
                for each in gathered:
                    self._admit_round(topic, [each])
            return
        for (_, waiter), answer in zip(gathered, answers, strict=True):
            waiter.set_result([answer])

    def admit(
        self,
        topic: Topic,
        messages: Sequence[Publication],
        routes: Routes | None = None,
        *,
        single: bool = False,
    ) -> list[Published]:
        """Take messages, all or none; `routes` where the topic has filters. Raises InvalidArgument,
        MessageTooLarge, NoSubscription, Unavailable where too much waits already, and as
        `Store.admit`."""
        store = self._store
        store.admit()
        answers = publishing.accept(topic, messages, self._max_message_bytes, store.clock.now())
        most, size = self._most, weight(messages)
        inline = forks.in_master()
        with self._lock:
            if self._finished:
                raise Closed
            before, number, whole = self.messages, self.messages + len(messages), self.bytes + size
            if before and (number > most.messages or whole > most.bytes):
                raise Unavailable(
                    f"{before} messages are already waiting to be written",
                    reason="overloaded",
                    retry_after=1,
                )
            if self._thread is None and not inline:
                undisturbed(self._start)
            admitted = Admitted(topic, messages, routes, size, single)
            self.messages, self.bytes = number, whole  # no exception can come before the next call
            if not inline:
                self._waiting.put(admitted)
            self.meter.messages["admitted"] += len(messages)
        if inline:
            self._write([admitted])
        return answers

    def finish(self) -> None:
        """Take no more, and wait until everything is written. Where nothing can be, for a bounded
        time; then what is left is lost, and the log says so."""
        with self._lock:
            self._give_up_at = monotonic() + _CLOSE_S
            self._finished = True
        if self._thread is not None:
            self._waiting.put(None)
            self._thread.join()
        if self.messages:
            LOGGER.error("%d published messages could not be written", self.messages)

    @staticmethod
    def finish_all() -> None:
        """The program ends: `finish` those that it has not closed."""
        BackgroundPublisher.exiting = True
        for publisher in list(_started):
            if publisher._process == forks.pid and not publisher._store.closing:
                publisher.finish()

    def _start(self) -> None:
        thread = daemon(self._work, "mqlite-publisher")
        thread.start()
        self._thread = thread
        _started.add(self)

    def _work(self) -> None:
        following = self._waiting.get()
        while following is not None and monotonic() < self._give_up_at:
            batch = [following]
            number = len(following.messages)
            with suppress(queue.Empty):
                while number < _AT_ONCE and (following := self._waiting.get_nowait()) is not None:
                    batch.append(following)
                    number += len(following.messages)
            self._write(batch)
            if following is not None:
                if self.messages < _AT_ONCE and not self._finished:
                    time.sleep(_GATHER_S)
                following = self._waiting.get()

    def _write(self, batch: Sequence[Admitted]) -> None:
        """Write these together, or, where that is refused, each by itself."""
        pause = _AGAIN_S
        unknown = False
        size = sum(len(each.messages) for each in batch)
        self.meter.oldest = batch[0].at
        while True:
            began = monotonic()
            try:
                if unknown and self._is_written(batch):
                    self._leave(batch, persisted=size)
                else:
                    self._report(batch, self._store.run(self._operation(batch)))
                self._flushed("success", size, began)
                if self._finished:
                    self._give_up_at = monotonic() + _CLOSE_S
                return
            except (Unavailable, OutcomeUnknown) as error:
                self._flushed("retry", size, began)
                unknown = unknown or isinstance(error, OutcomeUnknown)
                if monotonic() >= self._give_up_at:
                    return
                time.sleep(pause)
                pause = min(2 * pause, _MOST_AGAIN_S)
            except Exception as error:
                self._flushed("failed", size, began)
                parts = [part for each in batch for part in each.parts()]
                if len(parts) == 1:
                    self._refused(parts[0], error)
                    return
                break
        for part in parts:
            self._write([part])

    def _flushed(self, result: FlushResult, size: int, began: float) -> None:
        with self._lock:
            self.meter.flushed(result, size, began)

    def _is_written(self, batch: Sequence[Admitted]) -> bool:
        """Whether a transaction was carried out of which nobody knew. Messages with a key say nothing
        of it: they may have been there before, and are never written twice."""
        for each in batch:
            for message in each.messages:
                if not message.idempotency_key:
                    with suppress(NotFound):
                        self._store.run(
                            delivery_status.get_message(each.topic.name, message.message_id)
                        )
                        return True
        return False

    def _operation(self, batch: Sequence[Admitted]) -> Operation[Sequence[publishing.Answers]]:
        def start() -> Steps[Sequence[publishing.Answers]]:
            answers: list[publishing.Answers] = []
            for _, same in groupby(batch, _alike):
                first, *others = same
                name = first.topic.name
                topic = yield from existing_topic(name)
                if topic.uuid != first.topic.uuid:
                    raise no_topic(name, None)
                messages = [*first.messages]
                for each in others:
                    messages += each.messages
                publish = publishing.publish(
                    name,
                    messages,
                    max_bytes=self._max_message_bytes,
                    routes=first.routes,
                    together=False,
                    heard=False,
                )
                answers.append((yield from publish.start()))
            return answers

        return Operation("publish", start, size=sum(each.size for each in batch))

    def _report(self, batch: Sequence[Admitted], answers: Sequence[publishing.Answers]) -> None:
        failed = sum(len(each.conflicts) for each in answers)
        duplicate = sum(
            bool(published.duplicate) and index not in each.conflicts
            for each in answers
            for index, published in enumerate(each)
        )
        persisted = sum(len(each.messages) for each in batch) - failed - duplicate
        self._leave(batch, persisted=persisted, duplicate=duplicate, failed=failed)
        for refused in answers:
            for index in refused.conflicts:
                LOGGER.warning(
                    "message %s was not published: its key belongs to another message",
                    refused[index].message_id,
                )

    def _refused(self, admitted: Admitted, error: Exception) -> None:
        self._leave([admitted], failed=len(admitted.messages))
        LOGGER.error(
            "%d messages were not published to %r: %s",
            len(admitted.messages),
            admitted.topic.name,
            str(error) if isinstance(error, MqliteError) else type(error).__name__,
        )

    def _leave(self, batch: Sequence[Admitted], **results: int) -> None:
        with self._lock:
            for result, count in results.items():
                self.meter.messages[result] += count
            for each in batch:
                self.messages -= len(each.messages)
                self.bytes -= each.size
