"""The thread that claims for all queues of a dispatcher, whenever one has a free slot."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mqlite.errors import NotFound
from mqlite.model import MAX_BATCH
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.dispatcher.inflight import InFlight, SlotReservation, fill_deadline
from mqlite.receiver.dispatcher.polling import Poller, Source
from mqlite.receiver.dispatcher.readiness import QueueWatch
from mqlite.receiver.executor import Executor
from mqlite.receiver.lanes import QueueLane
from mqlite.runtime.threads import daemon


class Claimer:
    """`look_after` is given each new claim, and `begin` each batch that is ready for a handler.

    It has a thread of its own, so that a shutdown need not wait for a broker that does not respond.
    """

    def __init__(
        self,
        source: Source,
        lanes: Sequence[QueueLane],
        inflight: InFlight,
        executor: Executor,
        look_after: Callable[[Sequence[Claim]], None],
        begin: Callable[[list[Batch]], None],
        fail: Callable[[BaseException], None],
        *,
        wait_for_queues: bool,
    ) -> None:
        self._clock = source.clock
        self._lanes = lanes
        self._long_polls = len(lanes) == 1
        self._inflight = inflight
        self._executor = executor
        self._look_after = look_after
        self._begin = begin
        self._fail = fail
        self._wait_for_queues = wait_for_queues
        self._poller = Poller(
            source, [lane.queue for lane in lanes], strict_order=inflight.strict_order
        )
        self._watch = QueueWatch(source.calls, lanes, inflight, fail)
        self.thread = daemon(self._run, "mqlite claims")

    def stop(self) -> None:
        """End the poll that is under way. Returns immediately."""
        self._poller.stop()
        self._watch.stop(0)

    def _run(self) -> None:
        lane = self._lanes[0]
        try:
            while reservation := self._inflight.reserve():
                lane = reservation.lane
                if lane.filling is None:
                    self._claim(reservation)
                else:
                    self._fill(lane, lane.filling)
        except BaseException as error:
            lane.reporter.tell_of_queue("stopped receiving from", error)
            self._fail(error)
        finally:
            self._begin([each.filling for each in self._lanes if each.filling])  # to hand them back
            self._poller.close()

    def _claim(self, reservation: SlotReservation) -> None:
        lane, slots, idle = reservation
        size = lane.settings.batch
        asked = min(size or slots, MAX_BATCH)
        # A message on its last delivery needs a free handler: if this process were killed while the
        # message waits, it would become a dead letter that nobody has started.
        singly = self._executor.dies_with_handlers and not size
        last = asked if size else min(idle, 1) if singly else idle
        batches: list[Batch] = []
        try:
            claims = self._receive(lane, asked, lane.settings.wait_ms if idle else 0, last)
            now = self._clock.elapsed()
            if not size:
                batches = [Batch(lane, [claim], now) for claim in claims]
            elif claims:
                batches = [Batch(lane, claims, now)]
        finally:
            self._inflight.admit(reservation, batches, singly=singly)
        self._look_after(claims)
        if size and batches:
            self._inflight.fill(lane, batches[0])
            self._begin_if_full(lane, batches[0], more=len(claims) == asked)
        else:
            self._begin(batches)

    def _fill(self, lane: QueueLane, batch: Batch) -> None:
        asked = min(lane.settings.batch - len(batch.claims), MAX_BATCH)
        left = max(fill_deadline(lane) - self._clock.elapsed(), 0)
        claims = self._receive(lane, asked, min(left, lane.settings.wait_ms), asked)
        if self._inflight.add(batch, claims):
            self._look_after(claims)
            self._begin_if_full(lane, batch, more=len(claims) == asked)
        else:  # the shutdown has handed it back
            late = Batch(lane, claims, self._clock.elapsed())
            self._inflight.admit(SlotReservation(lane, 0, 0), [late], singly=False)
            self._inflight.fill(lane, late)

    def _begin_if_full(self, lane: QueueLane, batch: Batch, *, more: bool) -> None:
        late = not more and self._clock.elapsed() >= fill_deadline(lane)
        if late or len(batch.claims) == lane.settings.batch:
            self._inflight.fill(lane, None)
            self._begin([batch])

    def _receive(self, lane: QueueLane, most: int, wait_ms: int, last: int) -> list[Claim]:
        try:
            messages = self._poller.receive(lane, most, wait_ms if self._long_polls else 0, last)
        except NotFound:
            if not self._wait_for_queues:
                raise
            self._watch.missing(lane)
            return []
        self._watch.found(lane)
        if self._long_polls or len(messages) == most or not last:
            self._inflight.may_have_messages([lane.queue])
        else:
            self._watch.emptied()
        return self._executor.give(lane, messages)
