"""Helpers for tests: a manual clock, and handlers that run on the test's own thread.

The pytest fixtures are in `mqlite.testing.fixtures`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Literal, Unpack

from mqlite.clock import ManualClock, SystemClock
from mqlite.durations import Duration, to_ms
from mqlite.embedded import AsyncEmbedded, Embedded, open as open_queue
from mqlite.errors import InvalidArgument, LockLost
from mqlite.model import MAX_BATCH
from mqlite.queue import MQ, AsyncMQ, Handle
from mqlite.receiver.claims import AsyncDelivery, Claim, ClaimState, Delivery, give
from mqlite.receiver.handlers import Judge
from mqlite.receiver.options import ReceiverOptions, read_options
from mqlite.receiver.outcomes import Decided, Handler, Outcome, settle
from mqlite.receiver.payloads import is_async, preparing_for
from mqlite.receiver.receivers import check_async, check_sync
from mqlite.receiver.replies import failure_of, send_replies
from mqlite.receiver.reports import Counts, Reporter
from mqlite.receiver.workers import Workers
from mqlite.requests.base import run, run_async
from mqlite.tasks.app import App
from mqlite.testing import apps

__all__ = [
    "ManualClock",
    "drain",
    "drain_async",
    "later",
    "open_app",
    "open_file",
    "open_memory",
    "work",
    "work_async",
]


def open_memory() -> Embedded:
    """A queue in memory. Its `clock` is a `ManualClock`, stopped at the current time."""
    return open_queue(":memory:", clock=ManualClock(SystemClock().now()))


def open_file(path: str | os.PathLike[str]) -> Embedded:
    """A queue in a file or at a PostgreSQL URL, for code that uses `mqlite.outbox`. The outbox uses
    the system's time, so this clock keeps running; `later` moves it ahead."""
    return open_queue(path, clock=_Ahead())


@contextmanager
def open_app(app: App, mq: Embedded | None = None) -> Generator[Embedded]:
    """For the block, the app uses a new queue in memory, or `mq`, and runs without a worker: `work`
    runs the jobs that are due, and so does `job.result()`, which skips over delays and retry pauses."""
    with ExitStack() as stack:
        opened = mq or stack.enter_context(open_memory())
        stack.enter_context(apps.connected(app, opened))
        yield opened


class _Ahead(ManualClock):
    """Goes like the system's clock, and as far ahead of it as it was moved."""

    def __init__(self) -> None:
        self._system = SystemClock()
        self._ahead = 0
        super().__init__(self._system.now())

    def now(self) -> int:
        return self._system.now() + self._ahead

    def set(self, now: int) -> int:
        self._ahead = now - self._system.now()
        return super().set(now)

    def advance(self, ms: int) -> int:
        return self.set(self.now() + ms)


def later(mq: Embedded | AsyncEmbedded | App, duration: Duration) -> None:
    """Advance the clock and run what falls due: schedules, lease expiry and time to live."""
    if isinstance(mq, App):
        mq = apps.inline(mq).embedded
    clock = mq.clock
    if not isinstance(clock, ManualClock):
        raise InvalidArgument(
            "mq has no ManualClock; open it with open_memory, open_file or clock="
        )
    clock.advance(to_ms(duration, "duration"))
    mq.core.store.maintain()


def drain(mq: Embedded, queue: str, handler: Handler, **options: Unpack[ReceiverOptions]) -> Counts:
    """Handle every due message in turn, and settle it as `mq.receiver(queue,
    **options).run(handler)` would; returns the counts.

    Without a retry delay, a failing message is handled again until it is dead-lettered.
    """
    check_sync(mq, instead="drain_async")
    inline = _Inline(mq, queue, _plain(handler), options)
    while inline.run():
        pass
    return inline.counts


async def drain_async(
    mq: AsyncEmbedded, queue: str, handler: Handler, **options: Unpack[ReceiverOptions]
) -> Counts:
    """`drain` for coroutine functions, and plain ones."""
    check_async(mq, instead="drain")
    with mq.blocking() as calls:
        inline = _AsyncInline(mq, calls, queue, handler, options)
        while await inline.run_async():
            pass
    return inline.counts


def work(mq: Embedded | App, workers: Workers | None = None) -> dict[str, Counts]:
    """`drain` for all workers, those declared with `mq.worker` or the ones given, until nothing is
    due in any of their queues, including messages they send each other. Creates the schedules
    declared with `cron`. Returns counts by queue. Raises InvalidArgument if there are no workers.

    Given an app inside `open_app`, it runs that app's jobs, sync and async."""
    if isinstance(mq, App):
        return apps.inline(mq).work()
    check_sync(mq, instead="work_async")
    workers = workers or mq.workers
    declared = workers.declared()
    run(mq, workers.establish(mq))
    inlines = [_Inline(mq, w.queue, _plain(w.func), w.options) for w in declared]
    while any(inline.run() for inline in inlines):
        pass
    return {inline.queue: inline.counts for inline in inlines}


async def work_async(mq: AsyncEmbedded | App, workers: Workers | None = None) -> dict[str, Counts]:
    """`work` for coroutine functions, and plain ones."""
    if isinstance(mq, App):
        return await apps.inline(mq).work_async()
    check_async(mq, instead="work")
    workers = workers or mq.workers
    declared = workers.declared()
    await run_async(mq, workers.establish(mq))
    with mq.blocking() as calls:
        inlines = [_AsyncInline(mq, calls, w.queue, w.func, w.options) for w in declared]
        while await _one_of(inlines):
            pass
    return {inline.queue: inline.counts for inline in inlines}


async def _one_of(inlines: list[_AsyncInline]) -> bool:
    for inline in inlines:
        if await inline.run_async():
            return True
    return False


def _plain(handler: Handler) -> Handler:
    if is_async(handler):
        raise InvalidArgument("handler is a coroutine function; use the _async helper")
    return handler


class _Inline:
    """Hands the due messages of one queue to a handler. Settles them as a receiver would."""

    def __init__(self, mq: MQ, queue: str, handler: Handler, options: ReceiverOptions) -> None:
        settings = read_options(queue, options)
        self._calls = mq
        self.queue = queue
        self._handler = handler
        self._prepare = preparing_for(handler, settings.type, settings.batch)
        self._most = min(settings.batch or 1, MAX_BATCH)
        self._reporter = Reporter(queue, settings.on_error)
        self._judge = Judge(settings, self._reporter)

    @property
    def counts(self) -> Counts:
        return self._reporter.counts

    def run(self) -> bool:
        """Handle the next message, or batch; whether there was one."""
        if not (claims := self._next(Delivery, self._calls)):
            return False
        given, decide = self._prepare([claim.message for claim in claims])
        try:
            decided = decide(self._handler(*given) if given else None)
        except BaseException as error:
            decided = decide(error)
        return self._end(claims, decided)

    def _next(self, kind: Callable[..., Delivery | AsyncDelivery], mq: Handle) -> list[Claim]:
        messages = self._calls.receive(self.queue, max_messages=self._most)
        return give(kind, mq, messages)

    def _end(self, claims: list[Claim], decided: list[Decided]) -> Literal[True]:
        """Settle them. What makes a run end comes out of it here, too."""
        for claim, outcome in self._judge.outcomes(claims, decided):
            self._settle(claim, outcome)
        for each in decided:
            if not isinstance(each, Exception):
                raise each
        return True

    def _settle(self, claim: Claim, outcome: Outcome) -> None:
        send_replies(self._calls, [claim])
        if claim.settled:
            self._settled(claim, claim.outcome, dead=claim.dead)
            return
        try:
            if not claim.hold():
                raise LockLost(f"the lease on {claim} expired")
            dead = settle(self._calls, claim.queue, claim.lease, outcome, claim.result)
        except LockLost as error:
            self._reporter.add("lost")
            self._reporter.tell_of_message("lease lost", error, claim.message)
        else:
            claim.become(ClaimState.SETTLED)
            self._settled(claim, outcome, dead=dead)

    def _settled(self, claim: Claim, outcome: Outcome, *, dead: bool) -> None:
        self._reporter.add(outcome.counted_as)
        if dead:
            self._reporter.dead_lettered(claim.message, outcome.why)
            claim.reply = failure_of(claim.message, outcome.why)
            send_replies(self._calls, [claim])


class _AsyncInline(_Inline):
    """`_Inline` for a task; the handler may be a coroutine function."""

    def __init__(
        self, mq: AsyncMQ, calls: MQ, queue: str, handler: Handler, options: ReceiverOptions
    ) -> None:
        super().__init__(calls, queue, handler, options)
        self._mq = mq

    async def run_async(self) -> bool:
        """`run`, awaiting the handler where it has to be."""
        if not is_async(self._handler):
            return self.run()
        if not (claims := self._next(AsyncDelivery, self._mq)):
            return False
        given, decide = self._prepare([claim.message for claim in claims])
        try:
            decided = decide((await self._handler(*given)) if given else None)
        except BaseException as error:
            decided = decide(error)
        return self._end(claims, decided)
