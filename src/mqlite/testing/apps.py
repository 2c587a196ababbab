"""Runs the tasks of an app in the test's own thread."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Final

from mqlite.clock import ManualClock
from mqlite.durations import MAX_MS, Duration, to_ms
from mqlite.embedded import AsyncEmbedded, Embedded
from mqlite.errors import InvalidArgument, LockLost
from mqlite.jobs import MAX_LISTED, Job
from mqlite.receiver.claims import AsyncDelivery, Claim, Delivery, give
from mqlite.receiver.outcomes import Complete, Decided, Outcome, Reject, settle
from mqlite.receiver.payloads import is_async, preparing_for
from mqlite.receiver.reports import Counts, log
from mqlite.receiver.routes import Route
from mqlite.requests import checks
from mqlite.tasks.app import App
from mqlite.tasks.connection import AppConnection, create_queues

_RATE_STEP_MS: Final = 1000
_RATE_STEPS: Final = 100_000


@contextmanager
def connected(app: App, mq: Embedded) -> Generator[None]:
    usual, app._connection = app._connection, InlineConnection(app, mq)
    try:
        app.prepare()
        yield
    finally:
        app._connection = usual


def inline(app: App) -> InlineConnection:
    """Raises InvalidArgument, so that a test cannot run the jobs of a real database."""
    if not isinstance(app._connection, InlineConnection):
        raise InvalidArgument("use the app inside `with testing.open_app(app):`")
    return app._connection


class InlineConnection(AppConnection):
    """Runs jobs for whoever waits for one."""

    def __init__(self, app: App, mq: Embedded) -> None:
        super().__init__(mq)
        self.embedded = mq
        self._app = app

    def work(self) -> dict[str, Counts]:
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for claim, route in self._due():
            if not is_async(route.handler):
                decided = _call(claim, route)
            elif asyncio._get_running_loop() is None:
                decided = asyncio.run(_call_async(claim, route))
            else:
                self.embedded.release(claim.queue, *claim.lease)
                raise InvalidArgument("an event loop is running; await work_async or aresult")
            counts[claim.queue][self._settle(claim, route, decided)] += 1
        return {queue: Counts(**counts[queue]) for queue in self._app.queues}

    async def work_async(self) -> dict[str, Counts]:
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for claim, route in self._due():
            if is_async(route.handler):
                decided = await _call_async(claim, route)
            else:  # as in a worker, it may start an event loop of its own
                decided = await asyncio.to_thread(_call, claim, route)
            counts[claim.queue][self._settle(claim, route, decided)] += 1
        return {queue: Counts(**counts[queue]) for queue in self._app.queues}

    def wait(self, job_id: str, timeout: Duration | None) -> Job:
        for _ in self._waiting(job_id, timeout):
            self.work()
        return self.embedded.get_job(job_id)

    async def wait_async(self, job_id: str, timeout: Duration | None) -> Job:  # noqa: ASYNC109
        for _ in self._waiting(job_id, timeout):
            await self.work_async()
        return self.embedded.get_job(job_id)

    def _waiting(self, job_id: str, timeout: Duration | None) -> Generator[None]:
        """Yields whenever jobs may be due, and moves the clock on while that can help this job."""
        mq, clock = self.embedded, self.embedded.clock
        deadline = MAX_MS if timeout is None else clock.now() + to_ms(timeout, "timeout")
        for _ in range(_RATE_STEPS):
            yield
            if mq.get_job(job_id).finished or not isinstance(clock, ManualClock):
                return
            now = clock.now()
            times = [
                job.due_at_ms or now + _RATE_STEP_MS
                for state in ("scheduled", "limited")
                for job in mq.list_jobs(workflow=job_id, state=state, limit=MAX_LISTED)
            ]
            if not times or min(times) > deadline:
                return
            clock.set(max(min(times), now))
            mq.maintain()

    def _due(self) -> Generator[tuple[Claim, Route]]:
        mq, idle = self.embedded, False
        self.run(create_queues(self._app.queues))
        while not idle:
            idle = True
            for queue in [*self._app.queues]:
                for message in mq.receive(queue, max_messages=1):
                    idle, route = False, self._app._route(message)
                    if is_async(route.handler):
                        yield give(AsyncDelivery, AsyncEmbedded(mq.opened), [message])[0], route
                    else:
                        yield give(Delivery, mq, [message])[0], route

    def _settle(self, claim: Claim, route: Route, decided: Decided) -> str:
        """Returns what it counts as."""
        if not isinstance(decided, Exception):
            raise decided  # such as pytest's failures, and Ctrl-C
        result = None
        if isinstance(decided, Complete):
            try:
                result = checks.result(decided.answer)
            except Exception as error:
                decided = Reject("InvalidResult", str(error))
        elif not isinstance(decided, Outcome):
            log.warning("task %s failed", claim.message.subject, exc_info=decided)
            assert route.failed is not None
            decided = route.failed(claim.message, decided)
        if claim.settled:
            return claim.outcome.counted_as
        with suppress(LockLost):
            settle(self.embedded, claim.queue, claim.lease, decided, result)
            return decided.counted_as
        return "lost"


def _call(claim: Claim, route: Route) -> Decided:
    given, decide = preparing_for(route.handler)([claim.message])
    try:
        return decide(route.handler(*given))[0]
    except BaseException as error:
        return decide(error)[0]


async def _call_async(claim: Claim, route: Route) -> Decided:
    given, decide = preparing_for(route.handler)([claim.message])
    try:
        return decide(await route.handler(*given))[0]
    except BaseException as error:
        return decide(error)[0]
