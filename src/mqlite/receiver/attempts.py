"""Runs one attempt: calls the handler for a batch, and turns its result into an outcome for each
message. This code runs in the process that has the handlers.

Terms:
- A claim is one leased message. A batch is the claims of one handler call, usually just one.
- A lane holds one queue's settings, and its reporter, which logs errors and calls `on_error`.
- A `Route` is the handler and rules for one message, in a queue that has several handlers.
- An `Outcome` says how to settle a message, such as to complete or retry it. A `HandlerResult` is
  what the handler produced for a message: an outcome or an exception.
- A job is parked (suspended, without a lease) when its task has to wait for something. A `ParkOutcome`
  holds the request that parks it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from inspect import isawaitable, iscoroutine
from traceback import format_exception_only
from typing import Any

from mqlite.api.messages import BaseMessage
from mqlite.durations import to_ms
from mqlite.errors import LockLost, OutcomeUnknown, Unavailable
from mqlite.receiver.attempt_reports import attach_attempt_report
from mqlite.receiver.deliveries import AsyncDelivery, Delivery, make_deliveries
from mqlite.receiver.job_log_attributes import set_current_job
from mqlite.receiver.outcomes import (
    RELEASE,
    Abandon,
    Complete,
    Handler,
    HandlerResult,
    InvalidPayload,
    Outcome,
    Parked,
    ParkOutcome,
    Reject,
    release_with_reason,
)
from mqlite.receiver.payloads import make_call_preparer
from mqlite.receiver.replies import build_reply
from mqlite.receiver.reports import HANDLER_FAILED, log
from mqlite.receiver.results import encode_result
from mqlite.receiver.routes import Route, Router
from mqlite.receiver.signatures import is_async
from mqlite.receiver.single_starts import make_claim_durable
from mqlite.receiver.state import Batch, Claim, QueueLane
from mqlite.receiver.tracebacks import describe_failure
from mqlite.requests.base import RequestGenerator, run_requests, run_requests_async
from mqlite.types.limits import MAX_ERROR_BYTES

AroundJob = Callable[[Any], AbstractContextManager[object]]
"""A hook that wraps a handler call. It receives the message, or the list for a batch handler."""


class QueueHandler:
    """Calls the handler of one queue. With `routed`, `handler` is a `Router`, which selects a
    handler for each message."""

    def __init__(
        self,
        lane: QueueLane,
        handler: Handler,
        *,
        routed: bool = False,
        around: Sequence[AroundJob] = (),
    ) -> None:
        self.lane = lane
        self._router: Router | None = handler if routed else None
        self.is_async = not routed and is_async(handler)
        self.may_await = routed or self.is_async
        """Whether the handler is a coroutine function, or a router that might select one."""
        self._handler = handler
        self._around = around
        self._prepare_call = make_call_preparer(handler, lane.settings.type, lane.settings.batch)
        """A function that takes a batch's messages and returns a pair:

        - The handler's arguments. They are empty if no message could be decoded, and the handler is
          then not called.
        - A function that turns what the handler returned or raised into one `HandlerResult` per
          message.
        """
        self._outcome_resolver = OutcomeResolver(lane)

    def make_claims(
        self,
        messages: Sequence[BaseMessage],
        mq: Any,
        async_mq: Any,
        claim_class: type[Claim] = Claim,
    ) -> list[Claim]:
        """Wraps received messages in claims.

        A message for a plain handler function is bound to the sync handle `mq`, and one for a
        coroutine function to `async_mq`. If `async_mq` is None, a coroutine function's attempt will
        fail. `claim_class` is the class of the claims.
        """

        def claims_of(messages: Sequence[BaseMessage], awaited: bool) -> list[Claim]:
            if awaited and async_mq is not None:
                return make_deliveries(AsyncDelivery, async_mq, messages, claim_class)
            return make_deliveries(Delivery, mq, messages, claim_class)

        if self._router is None:
            return claims_of(messages, self.is_async)
        claims: list[Claim] = []
        for message in messages:
            route = self._route(message)
            claims += claims_of([message], is_async(route.handler))
            claims[-1].route = route
        return claims

    def _route(self, message: BaseMessage) -> Route:
        """Selects the message's handler. A router's exception fails the attempt, not the worker."""
        assert self._router is not None
        try:
            return self._router(message)
        except Exception as error:
            failure = error
            # This route's handler returns the exception, which counts as a failure.
            return Route(lambda _: failure)

    def call(self, batch: Batch) -> list[HandlerResult]:
        """Calls a plain function for the batch, and returns its result for each message. Exceptions
        are returned, not raised."""
        # A `at_most_once` job must never start twice, so first ensure that a database crash cannot undo
        # its lease. If that fails, `make_claim_durable` returns an outcome that releases the job.
        # `run_requests` sends the requests that a generator such as `make_claim_durable` yields.
        if batch.at_most_once:
            message: Any = batch.claims[0].message
            if release := run_requests(message._runner, make_claim_durable(message)):
                return [release]
        handler, messages = self._begin(batch)
        args, results_of = self._prepare_call(messages)
        try:
            returned = None
            if not self._around:
                returned = handler(*args) if args else None
            else:
                try:
                    with self._enter_hooks(batch, messages):
                        returned = handler(*args) if args else None
                # Only a hook raises `Parked` here. A task's handler returns its `ParkOutcome` instead.
                except Parked as stop:
                    returned = stop.parking
            if type(returned) is ParkOutcome:
                message = messages[0]
                for roll_back in returned.rollbacks:
                    if iscoroutine(pending := roll_back()):
                        pending.close()  # it cannot be awaited: the task's event loop has ended
                returned = run_requests(message._runner, _park(batch.claims[0], returned))
            return results_of(returned)
        except BaseException as error:
            return results_of(error)

    async def call_async(
        self, batch: Batch, map_error: Callable[[BaseException], HandlerResult]
    ) -> list[HandlerResult]:
        """Like `call`, for a coroutine function. `map_error` converts an exception, such as a
        cancellation, to the result."""
        if batch.at_most_once:
            message: Any = batch.claims[0].message
            try:
                if release := await run_requests_async(
                    message._runner, make_claim_durable(message)
                ):
                    return [release]
            except BaseException as error:  # the asyncio task was canceled
                return [map_error(error)]
        handler, messages = self._begin(batch)
        args, results_of = self._prepare_call(messages)
        try:
            returned = None
            if not self._around:
                returned = (await handler(*args)) if args else None
            else:
                try:
                    with self._enter_hooks(batch, messages):
                        returned = (await handler(*args)) if args else None
                except Parked as stop:
                    returned = stop.parking
            if type(returned) is ParkOutcome:
                message = messages[0]
                for roll_back in returned.rollbacks:
                    if isawaitable(pending := roll_back()):
                        await pending
                returned = await run_requests_async(
                    message._runner, _park(batch.claims[0], returned)
                )
            return results_of(returned)
        except BaseException as error:
            return results_of(map_error(error))

    def _begin(self, batch: Batch) -> tuple[Handler, list[BaseMessage]]:
        """Records and logs the start of an attempt. Returns the handler to call, and the
        messages."""
        messages = []
        for claim in batch.claims:
            claim.batch = batch
            messages.append(claim.message)
        set_current_job(messages)
        if _is_logged(batch):
            for message in messages:
                self.lane.reporter.log_started(message)
        route = batch.claims[0].route
        return self._handler if route is None else route.handler, messages

    def _enter_hooks(self, batch: Batch, messages: list[BaseMessage]) -> ExitStack:
        """Enters the route's own context manager (`around_job_context`) and then the `around_job` hooks. Returns
        the stack that exits them."""
        with ExitStack() as stack:
            if (
                route := batch.claims[0].route
            ) is not None and route.around_job_context is not None:
                stack.enter_context(route.around_job_context(messages[0]))
            for hook in self._around:
                stack.enter_context(hook(messages if self.lane.settings.batch else messages[0]))
            return stack.pop_all()

    def resolve_outcomes(
        self, batch: Batch, decided: Sequence[HandlerResult]
    ) -> list[tuple[Claim, Outcome]]:
        """Returns the outcome of each message, and reports failures. `decided` has the results that
        `call` or `call_async` returned for the batch."""
        outcomes = self._outcome_resolver.outcomes(batch.claims, decided)
        if batch.began_at is not None and outcomes and _is_logged(batch):
            duration = batch.claims[0].now() - batch.began_at
            for claim, outcome in outcomes:
                final_outcome = claim.outcome if claim.settled else outcome
                label = "lost" if claim.lost and not claim.settled else final_outcome.counted_as
                self.lane.reporter.log_ended(
                    claim.message, "canceled" if claim.canceled else label, duration
                )
        return outcomes


def _park(claim: Claim, parking: ParkOutcome) -> RequestGenerator[Outcome]:
    """Parks a job, and returns the outcome of the attempt.

    After a transient error or a lost lease, the job is released instead. Its next run reaches the
    same point, and parks it then.
    """
    request: Any = attach_attempt_report(parking.request, claim.batch, claim.message, claim.now())
    if request.attempt is not None:
        request.attempt.reason = parking.reason
    try:
        yield request
    except (Unavailable, OutcomeUnknown, LockLost) as error:
        return release_with_reason(f"not parked: {error}", 1)  # deliver it again after one second
    return RELEASE  # parking has ended the lease, so settling this outcome changes nothing


class OutcomeResolver:
    """Turns the results of handlers into outcomes, and reports the failures among them."""

    def __init__(self, lane: QueueLane) -> None:
        self._retry_delay = lane.settings.retry_delay
        self._reporter = lane.reporter
        self._records_traceback_text = lane.settings.tracebacks
        self._keeps_traceback_objects = lane.settings.on_error is not None
        """Whether exceptions keep their `__traceback__`, because `on_error` may want to inspect
        it."""

    def outcomes(
        self, claims: Sequence[Claim], results: Sequence[HandlerResult]
    ) -> list[tuple[Claim, Outcome]]:
        """Returns the outcome of each message. An error that fails the whole batch is reported only
        once."""
        # An error that fails the whole batch is the same object for every message, so comparing
        # each result with the previous one detects the repeats.
        previous_results = [None, *results]
        error_details = None
        for claim, result, previous in zip(claims, results, previous_results, strict=False):
            if not isinstance(result, Complete):
                if result is not previous:
                    error_details = describe_failure(
                        result, with_traceback=self._records_traceback_text
                    )
                claim.exception_details = error_details
        outcomes = [
            (claim, self._outcome(claim, result, already_reported=result is previous))
            for claim, result, previous in zip(claims, results, previous_results, strict=False)
        ]
        for result in results:
            if result.__traceback__ is not None and not self._keeps_traceback_objects:
                _drop_tracebacks(result)
        return outcomes

    def _outcome(self, claim: Claim, result: HandlerResult, *, already_reported: bool) -> Outcome:
        """Returns the outcome of one message.

        A failure is not reported if it is `already_reported`, or if the lease was lost: a handler
        that learns of the loss is expected to fail.
        """
        # `blocked_settlement` is set if the handler tried to settle the message, but the database was locked.
        # If the handler failed with that same error, its work is done, so use the outcome it chose.
        if claim.blocked_settlement is not None and result is claim.blocked_settlement.error:
            result = claim.blocked_settlement.outcome
        if claim.message.job_id and isinstance(result, Complete):
            try:
                claim.result = encode_result(claim.message, result.answer)
            except Unavailable as error:  # transient, so the job is retried
                result = error
            except Exception as error:  # any type: encoding can run application code
                result = Reject("InvalidResult", str(error))  # a retry would fail the same way
        if (
            claim.message.reply_to
            and isinstance(result, Complete)
            and claim.is_unsettled_or_completed
        ):
            claim.reply = build_reply(claim.message, result)
        if isinstance(result, InvalidPayload):
            # Only `on_error` is called; the log reports the dead letter later.
            self._reporter.call_on_error(result, claim.message)
        if isinstance(result, Outcome):
            return result
        if not (already_reported or claim.lost):
            self._reporter.report_message_error(HANDLER_FAILED, result, claim.message)
        return self._failure_outcome(claim, result)

    def _failure_outcome(self, claim: Claim, error: BaseException) -> Outcome:
        """Returns the outcome for an exception: the route's choice, or a retry after
        `retry_delay`."""
        message, delay = claim.message, self._retry_delay
        try:
            if claim.route is not None and claim.route.decide_failure_outcome is not None:
                return claim.route.decide_failure_outcome(message, error)
            ms = to_ms(delay(message) if callable(delay) else delay, "retry_delay")
        except Exception as callback_error:
            self._reporter.report_message_error("retry_delay failed", callback_error, message)
            ms = 0
        return Abandon(ms / 1000, describe_exception(error))


def describe_exception(error: BaseException) -> str:
    """Returns the type and text of an exception, as in the last line of a traceback.

    The text is cut one character beyond the stored limit, so that it is still recognized as too
    long.
    """
    text = "".join(format_exception_only(error)).strip()[: MAX_ERROR_BYTES + 1]
    return text.encode(errors="replace").decode()


def _is_logged(batch: Batch) -> bool:
    route = batch.claims[0].route
    return log.isEnabledFor(logging.INFO) and not (route and route.omit_attempt_logs)


def _drop_tracebacks(error: BaseException | None) -> None:
    """Removes the tracebacks of an exception and of those chained to it.

    A traceback keeps the handler's local variables alive, often in a reference cycle that lasts
    until the garbage collector runs. Exceptions such as SystemExit stop the worker, so they keep
    their traceback.
    """
    pending: list[BaseException | None] = [error] if isinstance(error, Exception) else []
    while pending:
        if (error := pending.pop()) is not None and error.__traceback__ is not None:
            error.__traceback__ = None
            pending += [error.__cause__, error.__context__]
            if isinstance(error, BaseExceptionGroup):
                pending += error.exceptions
