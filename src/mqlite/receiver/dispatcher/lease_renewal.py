"""Renews leases on a dedicated thread, so that a handler that blocks its event loop or is busy
computing does not lose its lease.

A `Claim` is one leased message. Its `deadline` is when the lease ends, and `renew_at` is when it is
next renewed, both in milliseconds of `clock.elapsed()`.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Final

from mqlite.api.messages import AsyncMessage, Message
from mqlite.errors import InvalidArgument, LockLost, Unsupported
from mqlite.receiver.backoff import NEVER, is_permanent
from mqlite.receiver.deliveries import AsyncDelivery, Delivery, make_deliveries
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.reports import OnError, Reporter
from mqlite.receiver.state import Claim
from mqlite.runtime.threads import new_daemon_thread
from mqlite.sleep_watch import SuspendDetector
from mqlite.types.limits import MAX_RENEW_BATCH
from mqlite.types.messages import Lease, RenewResult

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, BaseMQ

_RENEW_AFTER: Final = (0.25, 0.33)
"""A lease is renewed when a fraction of it has passed, which is drawn at random from this range."""
_BATCH_FRACTION: Final = 0.1
"""Renewals that are due within this fraction of the remaining lease are sent in the same
request."""
_RETRY_MS: Final = 100
_POSTPONED_RETRY_MS: Final = 500
"""A locked database extends a lease only briefly, which postpones the full renewal. This is the
longest pause before the full renewal is tried again."""
_SUSPEND_CHECK_MS: Final = 1000
"""The interval between checks of whether the machine was suspended."""
_ASSUMED_LEASE_MS: Final = 3000
"""The assumed duration of a lease if the broker reports neither its length nor its end."""

GetHeldClaims = Callable[[], Sequence[Claim]]
"""Returns the claims that are currently held."""
ReportLost = Callable[[Sequence[Claim], str], None]
"""Receives the claims whose leases are gone, and a phrase for the log, such as "expired"."""


class Renewer:
    """Renews leases in batches, well before they end. Its owner must start `scheduler`.

    `reporter` returns the reporter for a queue name, and `fail` is called with a permanent error.
    """

    def __init__(
        self,
        mq: BaseMQ,
        held: GetHeldClaims,
        reporter: Callable[[str], Reporter],
        lost: ReportLost,
        fail: Callable[[BaseException], None],
    ) -> None:
        self.scheduler = TimerScheduler(mq.clock, fail)
        self._timer = self.scheduler.add(self._renew_due)
        self._postponed_timer = self.scheduler.add(self._retry_postponed)
        self._clock = mq.clock
        self._held = held
        self._mq = mq
        self._reporter = reporter
        self._lost = lost
        self._fail = fail
        self._reported_error_kinds: set[bool] = set()
        """The kinds of error reported in the current outage: True for permanent, False for
        transient."""
        self._postponed: list[Claim] = []
        self._supports_batches = True
        self._suspend_watch = SuspendDetector(mq.clock)

    def schedule_renewals(self, claims: Sequence[Claim]) -> None:
        """Schedules the next renewal of claims that were received or renewed together."""
        now, fraction, next_due = self._clock.elapsed(), random.uniform(*_RENEW_AFTER), NEVER
        for claim in claims:
            lease_ms = claim.lease_ms or claim.deadline - now
            claim.renew_at = claim.deadline - lease_ms + int(lease_ms * fraction)
            next_due = min(next_due, claim.renew_at)
        self._timer.schedule_by(
            min(next_due, now + _SUSPEND_CHECK_MS) if self._suspend_watch.is_enabled else next_due
        )

    def _renew_due(self, now: int) -> int:
        """Renews the leases that are due, and those of the same queues that are due soon. Returns
        the next due time."""
        renewable = [claim for claim in self._held() if claim.wants_renewal]
        # `clock.elapsed()` might stand still while the machine is suspended, but the leases keep
        # running out. So renew them all after a suspend.
        if self._suspend_watch.detect_suspension():
            for claim in renewable:
                claim.renew_at = min(claim.renew_at, now)
        queues = {claim.queue for claim in renewable if claim.renew_at <= now}
        due: dict[str, list[Claim]] = defaultdict(list)
        for claim in renewable:
            soon = now + max(claim.deadline - now, 0) * _BATCH_FRACTION
            if claim.queue in queues and claim.renew_at <= soon:
                due[claim.queue].append(claim)
        for claims in due.values():
            for start in range(0, len(claims), MAX_RENEW_BATCH):
                self.renew(claims[start : start + MAX_RENEW_BATCH])
        next_due = min(
            (claim.renew_at for claim in renewable if claim.wants_renewal), default=NEVER
        )
        return (
            min(next_due, now + _SUSPEND_CHECK_MS)
            if renewable and self._suspend_watch.is_enabled
            else next_due
        )

    def _retry_postponed(self, now: int) -> None:
        """Retries the renewals that a locked database has postponed.

        This timer uses real time, because the database's lock is released even if a test has
        stopped `mq.clock`.
        """
        while self._postponed:
            claim = self._postponed.pop()
            claim.renew_at = min(claim.renew_at, now)
        self._timer.wake()

    def renew(self, claims: Sequence[Claim]) -> bool:
        """Renews claims of one queue immediately, on the calling thread. Returns False if the
        request failed."""
        requested_at = self._clock.elapsed()
        try:
            results = self._request_renewals(claims[0].queue, [claim.lease for claim in claims])
        except Exception as error:
            if not self.scheduler.stopped:  # otherwise the shutdown caused the error
                self._on_failure(claims, error)
            return False
        self._reported_error_kinds.clear()
        renewed, refused = [], []
        for claim, result in zip(claims, results, strict=True):
            if not result.ok:
                # The retry time matters only for a canceled job that is still running. Even refused
                # renewals keep such a job counting toward its concurrency limit.
                claim.record_renewal_refused(requested_at + max(claim.lease_ms // 3, _RETRY_MS))
                refused.append(claim)
                continue
            claim.record_renewal(requested_at, result)
            # The lease was not fully extended, because the database is locked. Retry soon.
            if 0 < result.lease_ms < claim.lease_ms * (1 - _RENEW_AFTER[0]):
                pause = min(_POSTPONED_RETRY_MS, result.lease_ms // 4)
                claim.renew_at = requested_at + pause
                self._postponed.append(claim)
                self._timer.schedule_by(claim.renew_at)
                self._postponed_timer.schedule_within_seconds(pause / 1000)
            else:
                renewed.append(claim)
        self.schedule_renewals(renewed)
        self._lost(refused, "was lost")  # this skips claims that are being settled
        return True

    def _request_renewals(self, queue: str, leases: list[Lease]) -> list[RenewResult]:
        """Renews the leases in one request, or one at a time on an older broker."""
        if self._supports_batches:
            try:
                return self._mq.renew_batch(queue, leases)
            except Unsupported as error:
                self._supports_batches = False
                self._reporter(queue).report_queue_error(
                    "falling back to individual lease renewals for", error
                )
        return [self._request_renewal(queue, lease) for lease in leases]

    def _request_renewal(self, queue: str, lease: Lease) -> RenewResult:
        try:
            return self._mq.renew(queue, *lease)
        except LockLost:
            return RenewResult(lease[0], False)

    def _on_failure(self, claims: Sequence[Claim], error: Exception) -> None:
        """Handles a failed renewal, and schedules retries until the leases end.

        During an outage, only the first transient and the first permanent error are reported. A
        permanent error is also passed to `fail`.
        """
        permanent = is_permanent(error)
        if permanent not in self._reported_error_kinds:
            self._reporter(claims[0].queue).report_queue_error("cannot renew leases of", error)
        self._reported_error_kinds.add(permanent)
        if permanent:
            self._fail(error)
        now = self._clock.elapsed()
        for claim in claims:
            remaining_ms = claim.deadline - now
            # Wait a quarter of the remaining lease, or `_RETRY_MS` if that is longer, but never
            # more than half of it. A canceled job is renewed even after its deadline, so it always
            # waits at least `_RETRY_MS`, to avoid a busy loop.
            pause = min(max(remaining_ms // 4, _RETRY_MS), remaining_ms // 2)
            claim.renew_at = now + (max(pause, _RETRY_MS) if claim.canceled else pause)
            self._timer.schedule_by(claim.renew_at)


def keeping(
    mq: BaseMQ, messages: Iterable[Message], on_error: OnError | None
) -> AbstractContextManager[list[Delivery]]:
    """See `MQ.keeping`."""
    return _keeping(mq, make_deliveries(Delivery, mq, messages), on_error)


@contextmanager
def keeping_async(
    mq: AsyncBaseMQ, messages: Iterable[AsyncMessage], on_error: OnError | None
) -> Generator[list[AsyncDelivery]]:
    """See `AsyncMQ.keeping`."""
    claims = make_deliveries(AsyncDelivery, mq, messages)
    sync_mq = mq.blocking()
    try:
        with _keeping(sync_mq, claims, on_error) as deliveries:
            yield deliveries
    finally:
        # Close in another thread, because closing waits for calls in progress.
        new_daemon_thread(sync_mq.close, "mqlite closing").start()


@contextmanager
def _keeping(mq: BaseMQ, claims: list[Claim], on_error: OnError | None) -> Generator[list[Any]]:
    """Renews the claims' leases until the block ends, and yields their messages."""
    clock = mq.clock
    queues = sorted({claim.queue for claim in claims})
    if len(queues) > 1:
        raise InvalidArgument(
            f"messages must all be from one queue, got messages from {', '.join(queues)}"
        )
    if not all(claim.lease[1] for claim in claims):  # the lock token
        raise InvalidArgument("messages must be locked; receive_and_delete locks none")

    def lost(gone: Sequence[Claim], how: str) -> None:
        """Marks the claims as lost, but reports nothing: the application might have settled them
        directly, with their lock tokens."""
        for claim in gone:
            claim.mark_lost()

    reporter = Reporter("".join(queues), on_error)  # there is at most one queue
    renewer = Renewer(mq, lambda: claims, lambda _: reporter, lost, lambda error: None)
    for claim in claims:
        if not claim.deadline:
            claim.lease_ms = claim.lease_ms or _ASSUMED_LEASE_MS
            claim.deadline = clock.elapsed() + claim.lease_ms
    renewer.schedule_renewals(claims)
    try:
        renewer.scheduler.start("lease renewal")
        yield [claim.message for claim in claims]
    finally:
        # Do not wait for the thread: a renewal in progress might hang until `mq` is closed.
        renewer.scheduler.stop(timeout=0)
        for claim in claims:
            claim.clear_references()
