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
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.state import Batch, ClaimState

PREFETCH_WAIT_MS: Final = 100
"""How long a prefetched message may wait for a handler before it is released to other workers."""


class DeadlineWatch:
    """Detects expired leases, handlers that have timed out, and prefetched messages that wait too
    long.

    The caller sets the timer `lease_timer` to the end of each new lease, and the timer `handler_timer` to
    each new timeout.
    """

    def __init__(
        self,
        inflight: InFlight,
        watchdog: TimerScheduler,
        lost: ReportLost,
        take_back: Callable[[Sequence[Batch]], object],
    ) -> None:
        self.lease_timer = watchdog.add(self._check_leases)
        self.handler_timer = watchdog.add(self._check_handlers)
        self._inflight = inflight
        self._lost = lost
        self._take_back = take_back
        self._timed_out: dict[Batch, int] = {}
        """The start time of each batch that has timed out. After a crash a batch can start again,
        with a new timeout."""

    def _check_leases(self, now: int) -> int:
        held = [claim for claim in self._inflight.held_claims() if claim.state is ClaimState.HELD]
        self._lost([claim for claim in held if claim.deadline <= now], "expired")
        return min((claim.deadline for claim in held if claim.deadline > now), default=NEVER)

    def _check_handlers(self, now: int) -> int:
        batches = self._inflight.active_batches()
        claim_times = [batch.claimed_at for batch in batches if batch.began_at is None]
        next_due = min(claim_times, default=NEVER) + PREFETCH_WAIT_MS
        if next_due <= now:
            self._take_back(self._inflight.prefetched_batches())
            next_due = now + PREFETCH_WAIT_MS
        self._timed_out = {b: self._timed_out[b] for b in batches if b in self._timed_out}
        for batch in batches:
            began = batch.began_at
            if began is None or not batch.timeout_ms or self._timed_out.get(batch) == began:
                continue
            if began + batch.timeout_ms <= now:
                self._timed_out[batch] = began
                batch.lane.group.executor.time_out(batch)
            else:
                next_due = min(next_due, began + batch.timeout_ms)
        return next_due
