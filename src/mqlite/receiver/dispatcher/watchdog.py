"""Enforces the deadlines of leases and handlers.

This code never calls the queue, so a slow database cannot delay it. A claim is one leased message,
and a batch is the claims of one handler call. Each `_check` method returns when it is next due.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from mqlite.receiver.backoff import NEVER
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.lease_renewal import ReportLost
from mqlite.receiver.dispatcher.timers import Scheduler
from mqlite.receiver.state import Batch, ClaimState

PREFETCH_WAIT_MS: Final = 100
"""How long a prefetched message may wait for a handler before it is released to other workers."""


class DeadlineWatch:
    """Detects expired leases, handlers that have timed out, and prefetched messages that wait too
    long.

    The caller sets the timer `leases` to the end of each new lease, and the timer `handlers` to
    each new timeout.
    """

    def __init__(
        self,
        inflight: InFlight,
        watchdog: Scheduler,
        lost: ReportLost,
        take_back: Callable[[Sequence[Batch]], object],
    ) -> None:
        self.leases = watchdog.add(self._check_leases)
        self.handlers = watchdog.add(self._check_handlers)
        self._inflight = inflight
        self._lost = lost
        self._take_back = take_back
        self._timed_out: dict[Batch, int] = {}
        """The start time of each batch that has timed out. After a crash a batch can start again,
        with a new timeout."""

    def _check_leases(self, now: int) -> int:
        held = [claim for claim in self._inflight.held() if claim.state is ClaimState.HELD]
        self._lost([claim for claim in held if claim.deadline <= now], "expired")
        return min((claim.deadline for claim in held if claim.deadline > now), default=NEVER)

    def _check_handlers(self, now: int) -> int:
        batches = self._inflight.batches()
        claim_times = [batch.claimed for batch in batches if batch.began is None]
        next_due = min(claim_times, default=NEVER) + PREFETCH_WAIT_MS
        if next_due <= now:
            self._take_back(self._inflight.prefetched())
            next_due = now + PREFETCH_WAIT_MS
        self._timed_out = {b: self._timed_out[b] for b in batches if b in self._timed_out}
        for batch in batches:
            began = batch.began
            if began is None or not batch.timeout_ms or self._timed_out.get(batch) == began:
                continue
            if began + batch.timeout_ms <= now:
                self._timed_out[batch] = began
                batch.lane.group.executor.time_out(batch)
            else:
                next_due = min(next_due, began + batch.timeout_ms)
        return next_due
