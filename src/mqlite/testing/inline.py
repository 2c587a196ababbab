"""Runs handlers on the test's own thread, one message at a time.

A claim is one leased message, and a batch is the claims of one handler call. A batch without claims
means that no message was due.
"""

from __future__ import annotations

import asyncio
from typing import Literal

from mqlite.errors import InvalidArgument, LockLost
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.attempt_reports import build_attempt_report
from mqlite.receiver.deliveries import AsyncDelivery
from mqlite.receiver.execution.attempts import QueueHandler
from mqlite.receiver.outcome_settlement import settle
from mqlite.receiver.outcomes import HandlerResult, Outcome
from mqlite.receiver.replies import build_error_reply, send_replies
from mqlite.receiver.reports import Counts
from mqlite.receiver.state import Batch, Claim
from mqlite.types.activity import AttemptReport
from mqlite.types.limits import MAX_RECEIVE_BATCH


class InlineRunner:
    """Passes the due messages of one queue to a handler, and settles them as a receiver would."""

    def __init__(
        self, mq: MQ, queue_handler: QueueHandler, async_mq: AsyncMQ | None = None
    ) -> None:
        self.queue = queue_handler.lane.queue
        self._mq = mq
        self._handler = queue_handler
        self._async_mq = async_mq
        self._reporter = queue_handler.lane.reporter

    @property
    def counts(self) -> Counts:
        return self._reporter.counts

    def handle_next_batch(self) -> bool:
        """Handles the next message or batch. Returns whether there was one."""
        batch = self._receive_batch()
        if not _has_async_handler(batch):
            return bool(batch.claims) and self._settle_batch(batch, self._handler.call(batch))
        if asyncio._get_running_loop() is not None:
            self._mq.release(self.queue, *batch.claims[0].lease)
            raise InvalidArgument("an event loop is running; await work_async or aresult")
        return self._settle_batch(
            batch, asyncio.run(self._handler.call_async(batch, lambda error: error))
        )

    async def handle_next_batch_async(self, *, in_thread: bool = False) -> bool:
        """Like `handle_next_batch`, but awaits an async handler. `in_thread` runs a plain function in a thread,
        so that it can start its own event loop."""
        batch = self._receive_batch()
        if _has_async_handler(batch):
            return self._settle_batch(
                batch, await self._handler.call_async(batch, lambda error: error)
            )
        if batch.claims and in_thread:
            return self._settle_batch(batch, await asyncio.to_thread(self._handler.call, batch))
        return bool(batch.claims) and self._settle_batch(batch, self._handler.call(batch))

    def _receive_batch(self) -> Batch:
        lane = self._handler.lane
        batch_size = min(lane.settings.batch or 1, MAX_RECEIVE_BATCH)
        messages = self._mq.receive(self.queue, max_messages=batch_size)
        return Batch(lane, self._handler.make_claims(messages, self._mq, self._async_mq), 0)

    def _settle_batch(self, batch: Batch, results: list[HandlerResult]) -> Literal[True]:
        """Settles the batch, given the handler's result for each message: an outcome or an
        exception. An exception that would stop a worker, such as SystemExit, is then raised again.

        It always returns True, which `handle_next_batch` passes on to say that it has handled a batch.
        """
        for claim, outcome in self._handler.resolve_outcomes(batch, results):
            self._settle(
                claim,
                outcome,
                build_attempt_report(batch, claim.message, 0, claim.exception_details),
            )
        for each in results:
            if not isinstance(each, Exception):
                raise each
        return True

    def _settle(self, claim: Claim, outcome: Outcome, report: AttemptReport) -> None:
        send_replies(self._mq, [claim])
        if claim.settled:  # the message was settled before the handler returned
            self._report_settled(claim, claim.outcome, dead=claim.is_dead_lettered)
            return
        try:
            if not claim.try_begin_settlement():  # acquires the right to settle the message
                raise LockLost(f"the lease on {claim} expired")
            dead = settle(self._mq, claim.queue, claim.lease, outcome, claim.result, report)
        except LockLost as error:
            self._reporter.increment_count("lost")
            self._reporter.report_message_error("lease lost", error, claim.message)
        else:
            claim.confirm_settlement()
            self._report_settled(claim, outcome, dead=dead)

    def _report_settled(self, claim: Claim, outcome: Outcome, *, dead: bool) -> None:
        self._reporter.increment_count(outcome.counted_as)
        if dead:
            self._reporter.report_dead_letter(claim.message, outcome.why)
            claim.reply = build_error_reply(claim.message, outcome.why)
            send_replies(self._mq, [claim])


def _has_async_handler(batch: Batch) -> bool:
    """Returns whether the batch has messages, and they are for an async handler. Such a handler
    gets its messages as `AsyncDelivery` objects."""
    return bool(batch.claims) and isinstance(batch.claims[0].message, AsyncDelivery)
