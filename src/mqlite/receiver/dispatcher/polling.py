"""Claims: as many messages as there are free slots, by long polls that can be broken off."""

from __future__ import annotations

import logging
import secrets
import threading
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from mqlite.api.messages import Message
from mqlite.clock import Clock
from mqlite.errors import Closed, MqliteError, Unsupported
from mqlite.receiver.backoff import lasting, pause_ms, wait_until
from mqlite.receiver.lanes import QueueLane
from mqlite.requests.receiving import Receive
from mqlite.runtime.threads import daemon

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_GRACE_SECONDS: Final = 0.2
_MOST_NAMED: Final = 100
"""A claim over HTTP names the worker's queues, unless there are more."""


class Source(NamedTuple):
    """A queue's handles for the threads of a receiver: `calls` for everything that is quick,
    `polls` for long polls, closed to end them. Answers of a `remote` one can get lost."""

    calls: BaseMQ
    polls: BaseMQ
    clock: Clock
    remote: bool


class LongPolls(ABC):
    """A thread that waits for news on a handle of its own, which is closed to end the wait."""

    def __init__(self, name: str, mq: BaseMQ) -> None:
        self._mq = mq
        self._polls: BaseMQ | None = None
        self._stopped = False
        self._poke = threading.Event()
        self._thread = daemon(self._run, f"mqlite {name}")

    def start(self) -> None:
        """Unless it runs. For one thread to call."""
        if self._thread.ident is None:
            self._thread.start()

    def stop(self, timeout: float) -> None:
        self._stopped = True
        self._poke.set()
        polls, self._polls = self._polls, None
        if polls is not None:
            # Closing waits for the end of what it breaks off, such as an attempt to connect.
            daemon(polls.close, "mqlite closing").start()
            self._thread.join(timeout)

    def _run(self) -> None:
        with suppress(MqliteError), self._mq.blocking() as polls:
            self._polls = polls
            self._listen(polls)

    def _pause(self, ms: int) -> None:
        wait_until(self._mq.clock, self._mq.clock.elapsed() + ms, self._poke)
        self._poke.clear()

    @abstractmethod
    def _listen(self, polls: BaseMQ) -> None:
        """Poll until `_stopped`."""


class Poller:
    """Receives, for one thread."""

    def __init__(self, source: Source, queues: list[str], *, strict_order: bool) -> None:
        self._source = source
        named = len(queues) > 1 and not (source.remote and len(queues) > _MOST_NAMED)
        self._served = queues if named else []
        self._strict_order = named and strict_order
        self._old_broker = False
        self._poke = threading.Event()
        self._stopped = False
        self._began = 0.0
        self._failing = False
        self._idle = threading.Event()

    def stop(self) -> None:
        """End the poll or the pause under way, and begin no other. Returns at once."""
        if self._stopped:
            return
        self._stopped = True
        self._poke.set()
        daemon(self._break_off, "mqlite closing").start()

    def _break_off(self) -> None:
        """Not on the thread that stops: a client waits for the end of what it breaks off, such
        as an attempt to connect. And not before the broker can have seen the poll: the look
        at what it had claimed must not overtake it."""
        if self._source.remote:
            self._idle.wait(max(self._began + _GRACE_SECONDS - time.monotonic(), 0))
        self._source.polls.close()

    def close(self) -> None:
        """After the last receive."""
        self._source.polls.close()

    def receive(self, lane: QueueLane, most: int, wait_ms: int, last: int) -> list[Message]:
        """Up to so many messages; none if there are none within `wait_ms`, or when stopped. No more
        than `last` of them are on their last delivery.

        Rides out what passes. Every try for the same slots has the same attempt id: it gets
        what an earlier one claimed, if the answer was lost. Raises what lasts.
        """
        attempt = secrets.token_hex(16) if self._source.remote else ""
        for failures in count(1):
            self._began = time.monotonic()
            if self._stopped:
                return self._left_behind(lane, most, attempt) if failures > 1 else []
            self._idle.clear()
            try:
                return self._try(lane, most, wait_ms, last, attempt)
            except MqliteError as error:
                if not self._stopped:
                    self._failed(lane, failures, error)
            finally:
                self._idle.set()
        raise AssertionError

    def _try(
        self, lane: QueueLane, most: int, wait_ms: int, last: int, attempt: str
    ) -> list[Message]:
        request = Receive(
            queue=lane.queue,
            max_messages=most,
            # After an outage without waiting, so that its end is told at once.
            wait_time_ms=0 if self._failing else wait_ms,
            receive_attempt_id=attempt,
        )
        if not self._old_broker:
            request.report_due = True
            request.served_queues, request.strict_order = self._served, self._strict_order
            request.worker = lane.settings.auto_renew
            request.max_last_deliveries = last if last < most else None
        try:
            messages = self._source.polls._receive(request)
        except Unsupported:
            if self._old_broker:
                raise
            self._old_broker = True
            return self._try(lane, most, wait_ms, last, attempt)
        if self._failing:
            self._failing = False
            lane.reporter.log(logging.WARNING, "receiving from %r again", lane.queue)
        return messages

    def _failed(self, lane: QueueLane, failures: int, error: MqliteError) -> None:
        """Report it and pause; the first failure only repeats, unless the client has done so
        already. Raises an error that lasts."""
        if lasting(error):
            raise error
        if failures == 1 and not self._source.remote:
            return
        lane.reporter.tell_of_queue("cannot receive from", error)
        self._failing = True
        clock = self._source.clock
        end = clock.elapsed() + pause_ms(failures, error)
        while not self._stopped and clock.elapsed() < end:
            wait_until(clock, end, self._poke)

    def _left_behind(self, lane: QueueLane, most: int, attempt: str) -> list[Message]:
        """What the poll that was broken off had claimed, if it had."""
        if not self._source.remote:
            return []
        try:
            return self._source.calls.receive(lane.queue, max_messages=most, attempt_id=attempt)
        except Closed:
            return []
        except MqliteError as error:
            lane.reporter.tell_of_queue("cannot release messages possibly claimed from", error)
            return []
