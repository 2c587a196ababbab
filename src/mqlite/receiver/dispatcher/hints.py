"""Learns which queues may have messages, and which running jobs were canceled.

A store in this process calls back, so the loop needs no other thread. A broker is asked by long polls.
"""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, NotFound, Unsupported
from mqlite.receiver.backoff import lasting, pause_ms, wait_until
from mqlite.receiver.claims import Claim
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import Scheduler
from mqlite.receiver.lanes import QueueLane
from mqlite.requests.jobs import CanceledJobs
from mqlite.requests.receiving import Readiness, WaitForMessages
from mqlite.runtime.threads import daemon
from mqlite.types.limits import MAX_WAIT_MS

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_RECHECK_MS: Final = 1000
"""Creating a queue wakes no receiver, and a released message can look like one that was seen before."""
_POLL_MS: Final = 50
_OLD_BROKER_MS: Final = 250
_FEW: Final = 2
"""For more queues than this, one statement finds out which are worth a claim."""


class QueueHints(ABC):
    """`claims` is the handle to claim with. Cancellations only spare work, since a canceled job can be
    neither renewed nor settled; so failures to read them are left to claims and renewals to report."""

    claims: BaseMQ

    def __init__(self, mq: BaseMQ, inflight: InFlight) -> None:
        self._mq = mq
        self._inflight = inflight
        self._lanes = inflight.groups[0].lanes
        self._wait_ms = min(lane.settings.wait_ms for lane in self._lanes.values())
        self._missing: set[str] = set()
        self._canceled: frozenset[str] = frozenset()
        self._has_jobs = False
        self._stopped = False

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

    def claimed(self, claims: Iterable[Claim]) -> None:
        """These are held from now on. Their cancellation may already be known."""
        if self._canceled:
            self._cancel(claims)
        if not self._has_jobs and any(claim.message.job_id for claim in claims):
            self._has_jobs = True
            self._watch_cancellations()

    def _cancel(self, claims: Iterable[Claim]) -> None:
        for claim in claims:
            message = claim.message
            if message.job_id in self._canceled and claim.cancel():
                claim.lane.reporter.canceled(message)

    def _read_cancellations(self, mq: BaseMQ, wait_ms: int) -> None:
        request = CanceledJobs(known=[*self._canceled], wait_time_ms=wait_ms)
        if len(self._lanes) == 1 and mq.remote:  # as an older broker needs it
            [request.queue] = self._lanes
        else:
            request.queues = [*self._lanes]
        self._canceled = frozenset(mq.do(request))

    @abstractmethod
    def _watch_cancellations(self) -> None: ...

    @abstractmethod
    def emptied(self) -> None:
        """A claim has left its queue empty."""

    def pass_on(self) -> None:  # noqa: B027
        """No claim follows immediately, so other receivers should have the messages."""

    @abstractmethod
    def stop_claiming(self) -> None: ...

    @abstractmethod
    def stop(self, timeout: float) -> None: ...


class StoreHints(QueueHints):
    """All of it runs on the thread that `claims`."""

    def __init__(self, mq: BaseMQ, inflight: InFlight, claims: Scheduler) -> None:
        super().__init__(mq, inflight)
        self._timer = claims.add(self._take)
        self._recheck = claims.add(self._check_missing)
        self._fallback = claims.add(self._check_all)
        self._fallback.due(mq.clock.elapsed() + self._wait_ms)
        self.claims, self._subscription = mq._subscribe(self._timer.wake)
        self._must_read_cancellations = False

    def _take(self, now: int) -> None:
        if not self._subscription.is_notified():
            self._fallback.due(now + _POLL_MS)
        if self._stopped:
            self._subscription.leave_queues()
        elif woken := self._subscription.take_woken():
            self._check(woken)
        if self._has_jobs:
            with suppress(MqliteError):
                self._must_read_cancellations |= self._subscription.take_cancellations(self._lanes)
                if self._must_read_cancellations:
                    # Claims are made on this thread too, so only held jobs can be meant.
                    self._canceled = frozenset()
                    if held := self._inflight.held():
                        self._read_cancellations(self._mq, 0)
                        self._cancel(held)
                    self._must_read_cancellations = False

    def _check(self, queues: Collection[str], few: int = _FEW) -> None:
        if len(queues) > few:
            with suppress(MqliteError):  # the claims will report it
                states = self._subscription.states(queues)
                # A claim reports each queue that has gone or come.
                queues = [
                    q for q in queues if states.get(q) or (q in states) == (q in self._missing)
                ]
        self._inflight.may_have_messages(queues)

    def _check_missing(self, now: int) -> None:
        if self._missing and not self._stopped:
            self._recheck.due_in(_RECHECK_MS / 1000)
            self._check([*self._missing], few=0)

    def _check_all(self, now: int) -> int:
        """In case a wake-up was lost, or there are none."""
        self._must_read_cancellations = True
        self._timer.wake()
        if not self._stopped:
            self._check(self._lanes)
        return now + max(self._wait_ms, _POLL_MS)

    def _watch_cancellations(self) -> None:
        self._timer.wake()

    def emptied(self) -> None:
        if self._missing:
            self._recheck.due_in(_RECHECK_MS / 1000)

    def pass_on(self) -> None:
        self._subscription.pass_on()

    def stop_claiming(self) -> None:
        self._stopped = True
        self._timer.wake()

    def stop(self, timeout: float) -> None:
        self._subscription.close()


class _LongPolls:
    """A thread that calls `poll` again and again, with a handle of its own that is closed to end it."""

    def __init__(self, name: str, mq: BaseMQ, poll: Callable[[BaseMQ], object]) -> None:
        self.stopped = False
        self.failures = 0
        self._mq = mq
        self._polls: BaseMQ | None = None
        self._poke = threading.Event()
        self._thread = daemon(partial(self._run, poll), f"mqlite {name}")

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def stop(self, timeout: float) -> None:
        self.stopped = True
        self._poke.set()
        polls, self._polls = self._polls, None
        if polls is not None:
            # Closing waits for the end of what it interrupts, such as an attempt to connect.
            daemon(polls.close, "mqlite closing").start()
            self._thread.join(timeout)

    def _run(self, poll: Callable[[BaseMQ], object]) -> None:
        with suppress(MqliteError), self._mq.blocking() as polls:
            self._polls = polls
            while not self.stopped:
                poll(polls)

    def pause(self, ms: int) -> None:
        wait_until(self._mq.clock, self._mq.clock.elapsed() + ms, self._poke)
        self._poke.clear()


class BrokerHints(QueueHints):
    """With one queue the claims are long polls, so it watches that queue only while it is missing."""

    def __init__(
        self, mq: BaseMQ, inflight: InFlight, fail: Callable[[BaseException], None]
    ) -> None:
        super().__init__(mq, inflight)
        self.claims = mq.blocking()
        self._fail = fail
        self._seen = Readiness()
        self._emptied = threading.Event()
        self._queues = _LongPolls("queue watch", mq, self._poll_queues)
        self._jobs = _LongPolls("cancellations", mq, self._poll_jobs)

    def emptied(self) -> None:
        self._queues.start()
        self._emptied.set()

    def _poll_queues(self, polls: BaseMQ) -> None:
        self._emptied.clear()
        try:
            self._wait_for_messages(polls, self._seen)
            self._queues.failures = 0
        except Unsupported:  # with an older broker, claims have to find out
            threading.Event().wait(_OLD_BROKER_MS / 1000)
            self._inflight.may_have_messages(self._lanes)
        except MqliteError as error:
            if not self._queues.stopped:
                self._failed(error)

    def _wait_for_messages(self, polls: BaseMQ, before: Readiness) -> None:
        if len(self._lanes) == 1 and not self._missing:
            self._emptied.wait(_RECHECK_MS / 1000)
            self._seen = Readiness()
            return
        unsure = before.ready or before.missing or self._missing
        self._seen = seen = polls.do(
            WaitForMessages(
                queues=[*self._lanes],
                known=before.ready,
                missing=before.missing,
                wait_time_ms=min(self._wait_ms, _RECHECK_MS) if unsure else self._wait_ms,
            )
        )
        changed = self._missing.symmetric_difference(seen.missing)
        if not self._inflight.may_have_messages([*seen.ready, *changed]) and seen.ready:
            self._emptied.wait(_POLL_MS / 1000)  # all handlers of those queues are busy

    def _failed(self, error: MqliteError) -> None:
        reporter = next(iter(self._lanes.values())).reporter
        if lasting(error):
            reporter.tell_of_queue("stopped receiving from", error)
            self._queues.stopped = True
            self._fail(error)
            return
        self._queues.failures += 1
        if self._queues.failures > 1:
            reporter.tell_of_queue("cannot receive from", error)
        self._queues.pause(pause_ms(self._queues.failures, error))

    def _watch_cancellations(self) -> None:
        self._jobs.start()

    def _poll_jobs(self, polls: BaseMQ) -> None:
        try:
            self._wait_for_cancellations(polls)
            self._jobs.failures = 0
        except MqliteError as error:
            if lasting(error) and not isinstance(error, NotFound):
                raise
            self._jobs.failures += 1
            self._jobs.pause(pause_ms(self._jobs.failures))
        self._cancel(self._inflight.held())

    def _wait_for_cancellations(self, polls: BaseMQ) -> None:
        try:
            self._read_cancellations(polls, MAX_WAIT_MS)
        except Unsupported:  # an older broker is asked about one queue at a time
            if len(self._lanes) == 1:
                raise
            self._jobs.pause(_RECHECK_MS)
            queues = {claim.queue for claim in self._inflight.held() if claim.message.job_id}
            self._canceled = frozenset(i for q in queues for i in polls.do(CanceledJobs(queue=q)))

    def stop_claiming(self) -> None:
        self._queues.stop(0)

    def stop(self, timeout: float) -> None:
        self._jobs.stop(timeout)
