"""Handlers: where they run, plain functions in threads and coroutine functions as tasks, and what
it means when they fail."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from traceback import format_exception_only
from typing import Any

from mqlite.api.messages import BaseMessage
from mqlite.durations import to_ms
from mqlite.model import MAX_ERROR_BYTES
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.options import ReceiverSettings
from mqlite.receiver.outcomes import (
    RELEASE,
    Abandon,
    Complete,
    Decided,
    Handler,
    InvalidPayload,
    Outcome,
    Reject,
)
from mqlite.receiver.payloads import Prepare
from mqlite.receiver.replies import reply_of
from mqlite.receiver.reports import HANDLER_FAILED, Reporter
from mqlite.requests import checks
from mqlite.runtime.threads import daemon

Began = Callable[[Batch], bool]
"""Told that a handler is about to be called; false where no message is left for it."""
Ended = Callable[[Batch, Sequence[Decided]], bool]
"""Told what a handler has decided of each message; whether anybody has waited for that."""


class Threads:
    """Runs a plain function in up to `limit` threads, and keeps what is ahead of them.

    A thread is woken only by one that is about to be busy: short handlers then run one after
    the other in a single thread, which is several times faster than waking one for each.
    """

    def __init__(
        self,
        handler: Handler,
        prepare: Prepare,
        limit: int,
        context: Context,
        began: Began,
        ended: Ended,
    ) -> None:
        self._handler = handler
        self._prepare = prepare
        self._limit = limit
        self._context = context
        self._began = began
        self._ended = ended
        self._ready: deque[Batch] = deque()
        self._lock = threading.Lock()
        self._work = threading.Condition(self._lock)
        self._threads = 0
        self._hanging = 0
        self._idle = 0
        self._waking = False
        self._stopped = False

    def start(self, batches: Sequence[Batch]) -> None:
        """Run the handler for each, as soon as there is a thread for it."""
        with self._lock:
            self._ready.extend(batches)
            self._wake()

    def unstarted(self, most: int = NEVER) -> list[Batch]:
        """Take back what no handler has seen yet, the last first."""
        with self._lock:
            return [self._ready.pop() for _ in range(min(most, len(self._ready)))]

    def cut_off(self, batches: Sequence[Batch]) -> bool:
        """Make running handlers end; whether that can be done."""
        return False

    def give_up(self, batch: Batch) -> int:
        """Wait no longer for a handler. A thread cannot be stopped, so another one takes its place;
        answers how many have been replaced and are still busy."""
        with self._lock:
            self._hanging += 1
            self._wake()
            return self._hanging

    def stop(self) -> None:
        """Nothing will be started any more."""
        with self._lock:
            self._stopped = True
            self._work.notify_all()

    def _wake(self) -> None:
        if not self._ready or self._waking:
            return
        if self._idle:
            self._waking = True
            self._work.notify()
        elif self._threads < self._limit + self._hanging:
            self._begin_thread()

    def _begin_thread(self) -> None:
        """Raises RuntimeError where the system grants not even the first one."""
        name = f"mqlite handler {self._threads + 1}"
        try:
            daemon(self._serve, name).start()
        except RuntimeError:
            if not self._threads:
                raise
            return  # those that run will do, and try again
        self._threads += 1
        self._waking = True

    def _serve(self) -> None:
        context = self._context.copy()
        awake = True
        while (batch := self._next(awake)) is not None:
            awake = False
            decided = context.copy().run(self._call, batch) if self._began(batch) else []
            if not self._ended(batch, decided):
                self._came_back()
            del batch, decided

    def _came_back(self) -> None:
        with self._lock:
            self._hanging -= 1

    def _next(self, awake: bool) -> Batch | None:
        """The next one; None when there will be no more. `awake`: it was woken for this."""
        with self._lock:
            while True:
                if awake:
                    self._waking = False
                if self._threads > self._limit + self._hanging:
                    self._threads -= 1  # the one that took its place goes on
                    return None
                if self._ready:
                    batch = self._ready.popleft()
                    self._wake()
                    return batch
                if self._stopped:
                    return None
                self._idle += 1
                self._work.wait()
                self._idle -= 1
                awake = True

    def _call(self, batch: Batch) -> list[Decided]:
        given, decide = self._prepare([claim.message for claim in batch.claims])
        try:
            return decide(self._handler(*given) if given else None)
        except BaseException as error:
            return decide(error)


class Tasks:
    """`Threads` for a coroutine function: tasks of an event loop, made from other threads."""

    def __init__(
        self,
        handler: Callable[..., Awaitable[Any]],
        prepare: Prepare,
        limit: int,
        loop: asyncio.AbstractEventLoop,
        context: Context,
        began: Began,
        ended: Ended,
    ) -> None:
        self._handler = handler
        self._prepare = prepare
        self._limit = limit
        self._loop = loop
        self._context = context
        self._began = began
        self._ended = ended
        self._ready: deque[Batch] = deque()
        self._tasks: dict[Batch, asyncio.Task[None] | None] = {}
        """None for one whose task is just being made."""
        self._hanging = 0
        self._filling = False
        self._cutting = False

    def start(self, batches: Sequence[Batch]) -> None:
        self._ready.extend(batches)
        self._loop.call_soon_threadsafe(self._fill)

    def unstarted(self, most: int = NEVER) -> list[Batch]:
        taken: list[Batch] = []
        with suppress(IndexError):  # the loop takes from the other end
            while len(taken) < most:
                taken.append(self._ready.pop())
        return taken

    def cut_off(self, batches: Sequence[Batch]) -> bool:
        self._cutting = True
        for batch in batches:
            self._cancel(batch)
        return True

    def give_up(self, batch: Batch) -> int:
        self._cancel(batch, hangs=True)
        return 0

    def stop(self) -> None:
        """Nothing to do: tasks end by themselves."""

    def _fill(self) -> None:
        """Begin as many as there are places for."""
        if self._filling:  # by a task that has run at once
            return
        self._filling = True
        with suppress(IndexError):
            while len(self._tasks) < self._limit + self._hanging:
                self._begin(self._ready.popleft())
        self._filling = False

    def _begin(self, batch: Batch) -> None:
        if not self._began(batch):
            self._ended(batch, [])
            return
        self._tasks[batch] = None
        task = self._loop.create_task(self._call(batch), context=self._context.copy())
        if task.done():  # a loop may run a task at once, as far as it goes
            return
        self._tasks[batch] = task
        for claim in batch.claims:
            claim.tell_lost = partial(self._lost, batch)
        task.add_done_callback(partial(self._never_ran, batch))
        if self._cutting or batch.lost:
            task.cancel()

    async def _call(self, batch: Batch) -> None:
        given, decide = self._prepare([claim.message for claim in batch.claims])
        try:
            decided = decide((await self._handler(*given)) if given else None)
        except asyncio.CancelledError as error:
            # Cut off, it was interrupted; cancelled by anybody else, it has failed.
            decided = decide(RELEASE if self._cutting else error)
        except BaseException as error:
            decided = decide(error)
        self._end(batch, decided)

    def _end(self, batch: Batch, decided: Sequence[Decided]) -> None:
        self._tasks.pop(batch, None)
        if not self._ended(batch, decided):
            self._hanging -= 1
        self._fill()

    def _never_ran(self, batch: Batch, task: asyncio.Task[None]) -> None:
        """A task that is cancelled before its first step runs nothing of its own."""
        if batch in self._tasks:
            self._end(batch, [RELEASE] * len(batch.claims))

    def _lost(self, batch: Batch) -> None:
        """One of its messages may be; its task goes on for the others."""
        if batch.lost:
            self._cancel(batch)

    def _cancel(self, batch: Batch, *, hangs: bool = False) -> None:
        """End its task; the next need not wait for one that `hangs`."""

        def cancel() -> None:
            if task := self._tasks.get(batch):
                task.cancel()
            if hangs:
                self._hanging += 1
                self._fill()

        with suppress(RuntimeError):  # the loop is closed: no handler runs any more
            self._loop.call_soon_threadsafe(cancel)


Executor = Threads | Tasks


class Judge:
    """Turns failures into outcomes, and reports them."""

    def __init__(self, settings: ReceiverSettings, reporter: Reporter) -> None:
        self._retry_delay = settings.retry_delay
        self._reporter = reporter

    def outcomes(
        self, claims: Iterable[Claim], decided: Sequence[Decided]
    ) -> list[tuple[Claim, Outcome]]:
        """What becomes of each message. A failure of all is reported once."""
        before = [None, *decided]
        return [
            (claim, self._outcome(claim, each, told=each is last))
            for claim, each, last in zip(claims, decided, before, strict=False)
        ]

    def _outcome(self, claim: Claim, decided: Decided, *, told: bool) -> Outcome:
        """A handler that has lost its message may fail: it was told."""
        if claim.message.job_id and isinstance(decided, Complete):
            try:
                claim.result = checks.result(decided.answer)
            except Exception as error:  # of any kind: encoding runs the answer's own code
                decided = Reject("InvalidResult", str(error))  # another attempt would end alike
        if claim.message.reply_to and isinstance(decided, Complete) and claim.completes:
            claim.reply = reply_of(claim.message, decided)
        if isinstance(decided, InvalidPayload):
            self._reporter.hand_on(decided, claim.message)  # the log has it as a dead letter
        if isinstance(decided, Outcome):
            return decided
        if not (told or claim.lost):
            self._reporter.tell_of_message(HANDLER_FAILED, decided, claim.message)
        return Abandon(self._delay(claim.message), _said(decided))

    def _delay(self, message: BaseMessage) -> float:
        delay = self._retry_delay
        try:
            return to_ms(delay(message) if callable(delay) else delay, "retry_delay") / 1000
        except Exception as error:
            self._reporter.tell_of_message("retry_delay failed", error, message)
            return 0


def _said(error: BaseException) -> str:
    """The type and text of an exception, as a traceback ends with them: no more than is kept, and
    one character, by which it is seen to be cut."""
    text = "".join(format_exception_only(error)).strip()[: MAX_ERROR_BYTES + 1]
    return text.encode(errors="replace").decode()
