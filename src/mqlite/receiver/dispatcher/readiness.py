"""Learns which of a dispatcher's queues have messages, by one long poll for all of them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from itertools import count
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, Unsupported
from mqlite.receiver.backoff import lasting, pause_ms
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.polling import LongPolls
from mqlite.receiver.lanes import QueueLane
from mqlite.requests.receiving import Readiness, WaitForMessages

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_RECHECK_MS: Final = 1000
"""Creating a queue wakes nobody, and a released message can look like one that was seen before."""
_BUSY_S: Final = 0.05
_OLD_BROKER_S: Final = 0.25


class QueueWatch(LongPolls):
    """A dispatcher with one queue needs this only while that queue is missing: it polls by `receive`."""

    def __init__(
        self,
        mq: BaseMQ,
        lanes: Sequence[QueueLane],
        inflight: InFlight,
        fail: Callable[[BaseException], None],
    ) -> None:
        super().__init__("queue watch", mq)
        self._lanes = {lane.queue: lane for lane in lanes}
        self._inflight = inflight
        self._fail = fail
        self._wait_ms = min(lane.settings.wait_ms for lane in lanes)
        self._reporter = lanes[0].reporter
        self._missing: set[str] = set()
        self._emptied = threading.Event()

    def emptied(self) -> None:
        """A claim has left a queue empty."""
        self.start()
        self._emptied.set()

    def missing(self, lane: QueueLane) -> None:
        """A claim has not found its queue."""
        if lane.queue not in self._missing:
            self._missing.add(lane.queue)
            text = "waiting for queue %r, which does not exist; 'mqlite create-queue' creates it"
            lane.reporter.log(logging.WARNING, text, lane.queue)
        self.emptied()

    def found(self, lane: QueueLane) -> None:
        """A claim has found its queue."""
        if lane.queue in self._missing:
            self._missing.discard(lane.queue)
            lane.reporter.log(logging.WARNING, "queue %r exists now", lane.queue)

    def _listen(self, polls: BaseMQ) -> None:
        seen, failures = Readiness(), count(1)
        while not self._stopped:
            self._emptied.clear()
            try:
                seen, failures = self._poll(polls, seen), count(1)
            except Unsupported:  # an older broker: claims have to find out
                self._poke.wait(_OLD_BROKER_S)
                self._inflight.may_have_messages(self._lanes)
            except MqliteError as error:
                if not self._stopped:
                    self._failed(next(failures), error)

    def _poll(self, polls: BaseMQ, before: Readiness) -> Readiness:
        if len(self._lanes) == 1 and not self._missing:
            self._emptied.wait(_RECHECK_MS / 1000)
            return Readiness()
        unsure = before.ready or before.missing or self._missing
        seen = polls.do(
            WaitForMessages(
                queues=[*self._lanes],
                known=before.ready,
                missing=before.missing,
                wait_time_ms=min(self._wait_ms, _RECHECK_MS) if unsure else self._wait_ms,
            )
        )
        # A claim reports each queue that has gone or come.
        changed = self._missing.symmetric_difference(seen.missing)
        news = self._inflight.may_have_messages([*seen.ready, *changed])
        if seen.ready and not news:
            self._emptied.wait(_BUSY_S)  # all handlers of those queues are busy
        return seen

    def _failed(self, failures: int, error: MqliteError) -> None:
        if lasting(error):
            self._reporter.tell_of_queue("stopped receiving from", error)
            self._fail(error)
            self._stopped = True
            return
        if failures > 1:
            self._reporter.tell_of_queue("cannot receive from", error)
        self._pause(pause_ms(failures, error))
