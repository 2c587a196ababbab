"""Settles messages: sends the outcomes of handlers to the database or broker. Completions and
releases are sent in batches.

A `Claim` is one leased message, and `InFlight` tracks all claims until they are settled. A claim's
`lane` is the state of its queue, and its `attempt_report` is an optional report for the job's history.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from mqlite.errors import (
    InvalidArgument,
    LockLost,
    MqliteError,
    OutcomeUnknown,
    Unavailable,
    Unsupported,
)
from mqlite.receiver.backoff import NEVER, backoff_ms, is_permanent
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.outcome_settlement import settle
from mqlite.receiver.outcomes import Complete, Release
from mqlite.receiver.replies import build_error_reply, send_replies
from mqlite.receiver.state import Claim
from mqlite.requests.base import run_requests
from mqlite.requests.settling import ReleaseBatch, release_batch
from mqlite.types.limits import MAX_RECEIVE_BATCH, MAX_TEXT_BYTES
from mqlite.types.messages import SettleResult

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ


_BATCH_WINDOW_S: Final = 0.005
"""How long a finished message waits for others to finish, if more are prefetched."""
_FLUSH_SIZE: Final = 3 * MAX_RECEIVE_BATCH // 4
"""Once this many messages have finished, they are settled without further waiting, because too many
unsettled messages stop the dispatcher from receiving."""
_TIME_SLICE_S: Final = 0.005
"""After settling for this long, the loop runs its other duties before it continues."""


class Settler:
    """Settles messages on the dispatcher's `loop` thread. Calling `fail` stops the worker.

    After a transient error or an unknown outcome, the request is retried until the lease ends. A
    message counts as settled only when the database or broker has confirmed it.
    """

    def __init__(
        self,
        mq: BaseMQ,
        inflight: InFlight,
        loop: TimerScheduler,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._mq = mq
        self._inflight = inflight
        self._clock = mq.clock
        self._fail = fail
        self._timer = loop.add(self._settle_some)
        self._new_claims: deque[Claim] = deque()
        self._pending_requests: deque[Callable[[], object]] = deque()
        """Functions that each send one prepared request and handle its result."""
        self._claims_to_retry: list[Claim] = []
        self._batch_until_s = 0.0
        """The `monotonic` time until which new claims are collected for a batch; 0 if none is being
        collected."""
        self._stopped = False
        self.ignores_failures = False
        """Set when the shutdown has reported the unsettled messages. Later failures are ignored."""

    def stop(self) -> None:
        """Tries the remaining settlements once more, without further retries."""
        self._stopped = True
        self._timer.wake()

    def schedule_settlement(self, claims: Sequence[Claim]) -> None:
        """Schedules claims to be settled with their `outcome`. The calling code must have acquired
        the right to settle each, with `Claim.try_begin_settlement`."""
        self._new_claims.extend(claims)
        if claims and (not self._batch_until_s or len(self._new_claims) >= _FLUSH_SIZE):
            self._timer.wake()

    def drop_without_settling(self, claim: Claim) -> None:
        """Drops a claim whose attempt has ended with nothing to settle."""
        if claim.canceled:
            self._pending_requests.append(partial(self._release_canceled_job, claim))
            self._timer.wake()
        else:
            self._inflight.forget_claims([claim])

    def _release_canceled_job(self, claim: Claim) -> None:
        """Releases a canceled job. Otherwise the job would count toward its concurrency limit until
        its lease's deadline."""
        with suppress(MqliteError):
            self._release([claim])
        self._inflight.forget_claims([claim])

    def _settle_some(self, now: int) -> int:
        """Sends settlements for one time slice. Returns when to run again; 0 means immediately."""
        began_s = monotonic()
        if not self._pending_requests and not self._waits_for_batch(began_s):
            # `NEVER` is later than any retry time, so after `stop` all retries are due.
            self._prepare_requests(self._take_due(NEVER if self._stopped else now))
        while self._pending_requests:
            self._pending_requests.popleft()()
            if monotonic() - began_s >= _TIME_SLICE_S:
                break
        if self._pending_requests or (self._new_claims and not self._batch_until_s):
            return 0
        if self._batch_until_s:
            self._timer.schedule_within_seconds(self._batch_until_s - monotonic())
            return NEVER
        retry_times = [0 if self._stopped else claim.retry_at for claim in self._claims_to_retry]
        return min(retry_times, default=NEVER)

    def _waits_for_batch(self, now_s: float) -> bool:
        """Returns whether to wait for messages that are about to finish, to batch them."""
        until_s, new = self._batch_until_s, self._new_claims
        if not until_s and new and self._inflight.has_prefetched(new[0].lane):
            until_s = now_s + _BATCH_WINDOW_S
        waits = now_s < until_s and len(new) < _FLUSH_SIZE and not self._stopped
        self._batch_until_s = until_s if waits else 0.0
        return waits

    def _take_due(self, now: int) -> list[Claim]:
        """Takes the new claims, and the failed ones whose retry is due."""
        take = self._new_claims.popleft
        claims = [take() for _ in range(min(len(self._new_claims), MAX_RECEIVE_BATCH))]
        if self._claims_to_retry and len(claims) < MAX_RECEIVE_BATCH:
            claims += [claim for claim in self._claims_to_retry if claim.retry_at <= now]
            self._claims_to_retry = [
                claim for claim in self._claims_to_retry if claim.retry_at > now
            ]
        return claims

    def _prepare_requests(self, claims: Sequence[Claim]) -> None:
        """Adds the requests for these claims to `_pending_requests`. Completions and immediate
        releases are batched by queue."""
        batchable: dict[tuple[str, bool], list[Claim]] = defaultdict(list)
        individual = []
        for claim in claims:
            outcome = claim.outcome
            completes = isinstance(outcome, Complete)
            if completes or (isinstance(outcome, Release) and not outcome.delay):
                batchable[claim.queue, completes].append(claim)
            else:
                individual.append(claim)
        for (_, completes), group in batchable.items():
            settle_all = self._complete if completes else self._release
            for start in range(0, len(group), MAX_RECEIVE_BATCH):
                part = group[start : start + MAX_RECEIVE_BATCH]
                self._pending_requests.append(partial(self._settle_batch, part, settle_all))
        self._pending_requests += [partial(self._settle_one, claim) for claim in individual]

    def _complete(self, claims: Sequence[Claim]) -> list[SettleResult]:
        leases, results = [each.lease for each in claims], [each.result for each in claims]
        queue = claims[0].queue
        attempts = [each.attempt_report for each in claims]
        return self._mq.complete_batch(
            queue,
            leases,
            results=results if any(results) else (),
            attempts=attempts if any(attempts) else (),
        )

    def _release(self, claims: Sequence[Claim]) -> list[SettleResult]:
        request = release_batch(claims[0].queue, [claim.lease for claim in claims])
        for claim in claims:
            if claim.attempt_report is not None and isinstance(claim.outcome, Release):
                claim.attempt_report.reason = claim.outcome._reason
        attempts = [None if claim.canceled else claim.attempt_report for claim in claims]
        if any(attempts) and isinstance(request, ReleaseBatch):
            with suppress(Unsupported):  # an older broker does not record released attempts
                return run_requests(self._mq, replace(request, attempts=attempts))
        return run_requests(self._mq, request)

    def _settle_batch(
        self, claims: Sequence[Claim], settle_all: Callable[[Sequence[Claim]], list[SettleResult]]
    ) -> None:
        try:
            send_replies(self._mq, claims)
            results = settle_all(claims)
        except Unsupported:  # an older broker has no batch release
            for claim in claims:
                self._settle_one(claim)
            return
        except Exception as error:
            is_locked = isinstance(error, Unavailable) and error.reason == "open_transaction"
            # An application's open transaction has locked one of the messages, for example to
            # cancel its job. Settle them singly, so that only the locked message has to wait.
            if is_locked and len(claims) > 1:
                for claim in claims:
                    self._settle_batch([claim], settle_all)
            else:
                self._on_failure(claims, error)
            return
        settled = [claim for claim, result in zip(claims, results, strict=True) if result.ok]
        for claim, result in zip(claims, results, strict=True):
            if not result.ok:
                self._on_lease_lost(
                    claim, LockLost(f"{claim} was settled after its lease was lost")
                )
        self._on_settled(settled)

    def _settle_one(self, claim: Claim) -> None:
        try:
            # If `claim.dead`, the handler has dead-lettered the message, so nothing is sent.
            dead = claim.is_dead_lettered or settle(
                self._mq,
                claim.queue,
                claim.lease,
                claim.outcome,
                claim.result,
                claim.attempt_report,
            )
        except LockLost as error:
            self._on_lease_lost(claim, error)
        except Exception as error:
            if isinstance(error, Unsupported) and claim.attempt_report is not None:
                claim.attempt_report = None  # an older broker does not accept reports
                return self._settle_one(claim)
            self._on_failure([claim], error)
        else:
            if dead:
                self._report_dead_letter(claim)
            self._on_settled([claim])

    def _report_dead_letter(self, claim: Claim) -> None:
        """Logs a new dead letter. If the message's sender waits for a reply, sends it the
        failure."""
        why = claim.outcome.why
        claim.lane.reporter.report_dead_letter(claim.message, why)
        claim.reply = build_error_reply(claim.message, why[:MAX_TEXT_BYTES])
        try:
            send_replies(self._mq, [claim])
        except MqliteError as error:
            claim.lane.reporter.report_message_error(
                "cannot notify the caller", error, claim.message
            )

    def _on_settled(self, claims: Sequence[Claim]) -> None:
        for claim in claims:
            claim.confirm_settlement()
        if claims:
            claims[0].lane.reporter.increment_count(claims[0].outcome.counted_as, len(claims))
            self._inflight.forget_claims(claims)

    def _on_lease_lost(self, claim: Claim, error: LockLost) -> None:
        claim.give_up_settling()
        claim.lane.reporter.increment_count("lost")
        claim.lane.reporter.report_message_error("lease lost", error, claim.message)
        # The job might have lost its lease by being canceled, in which case it must be released.
        if claim.message.job_id:
            self._release_canceled_job(claim)
        else:
            self._inflight.forget_claims([claim])

    def _on_failure(self, claims: Sequence[Claim], error: Exception) -> None:
        """Schedules a retry of a failed settlement, or gives up if the error is permanent, the
        lease has ended or the worker is stopping."""
        if self.ignores_failures:
            return
        now = self._clock.elapsed()
        permanent = is_permanent(error)
        hopeless = [
            claim for claim in claims if permanent or self._stopped or now >= claim.deadline
        ]
        for claim in claims:
            claim.settlement_failures += 1
            claim.retry_at = min(now + backoff_ms(claim.settlement_failures, error), claim.deadline)
        self._claims_to_retry += [claim for claim in claims if claim not in hopeless]
        what = "may not be settled" if isinstance(error, OutcomeUnknown) else "not settled"
        for claim in hopeless:
            claim.give_up_settling()
            claim.lane.reporter.report_message_error(what, error, claim.message)
        claims[0].lane.reporter.increment_count("unsettled", len(hopeless))
        # InvalidArgument is the handler's mistake, and no reason to stop the worker.
        if permanent and not isinstance(error, InvalidArgument):
            self._fail(error)
        self._inflight.forget_claims(hopeless)
