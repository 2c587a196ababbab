"""Runs several recurring functions (duties) on one thread, each when its timer is due.

There are two kinds of time. `due_at_clock_ms` and `now` are milliseconds of the handle's `Clock.elapsed`, which
a test may control. Names that end in `_s` are real seconds of `monotonic`.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER, wait_until
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread

TimerCallback = Callable[[int], int | None]
"""Receives the current `Clock.elapsed`, and returns when it is next due, or None."""


class ThreadWakeupEvent(InterruptibleEvent):
    """The event on which a scheduler's thread sleeps.

    Every wait ends by `deadline_monotonic_s`, a time of `monotonic`, even if a test controls the clock.
    """

    deadline_monotonic_s = inf

    def wait(self, timeout: float | None = None) -> bool:
        remaining_s = min(
            self.deadline_monotonic_s - monotonic(), inf if timeout is None else timeout
        )
        self.sleep(None if remaining_s == inf else max(remaining_s, 0))
        return self.is_set()

    def sleep(self, timeout: float | None) -> None:
        """Blocks until the event is set or the timeout expires. A subclass may do I/O meanwhile."""
        super().wait(timeout)

    def close(self) -> None:
        """Called when the thread has ended, so that a subclass can free its resources."""


class Timer:
    """Holds the time at which a duty is due. Any thread may set it, and each run of the duty resets
    it.

    The duty is due as soon as `woken` is set, the handle's clock reaches `due_at_clock_ms`, or real time reaches
    `due_at_monotonic_s`.
    """

    def __init__(self, duty: TimerCallback, bell: ThreadWakeupEvent) -> None:
        self.callback = duty
        self.woken = False
        self.due_at_clock_ms = NEVER
        self.due_at_monotonic_s = inf
        self._bell = bell
        self._lock = new_lock()

    def wake(self) -> None:
        """Makes the duty due now. This takes no lock, so a signal handler may call it."""
        self.woken = True
        self._bell.set()

    def schedule_by(self, at: int) -> None:
        """Makes the duty due no later than `at`.

        The thread is woken only if that is earlier than the current setting, so a stream of short
        jobs does not keep waking it.
        """
        if at < self.due_at_clock_ms:
            with self._lock:
                self.due_at_clock_ms = min(self.due_at_clock_ms, at)
            self._bell.set()

    def schedule_within_seconds(self, seconds: float) -> None:
        """Like `schedule_by`, but in real time, for duties that do not depend on the handle's clock."""
        with self._lock:
            self.due_at_monotonic_s = min(self.due_at_monotonic_s, monotonic() + seconds)
        self._bell.set()

    def run(self, now: int) -> None:
        with self._lock:
            self.woken, self.due_at_clock_ms, self.due_at_monotonic_s = False, NEVER, inf
        if (at := self.callback(now)) is not None:
            self.schedule_by(at)


class TimerScheduler:
    """Runs the timers of one thread, in the order in which they were added. An exception from a
    duty is passed to `fail`."""

    def __init__(
        self,
        clock: Clock,
        fail: Callable[[Exception], object],
        bell: ThreadWakeupEvent | None = None,
    ) -> None:
        self.wake_event = bell or ThreadWakeupEvent()
        self._clock = clock
        self._fail = fail
        self._timers: list[Timer] = []
        self._calls: deque[Callable[[], object]] = deque()
        self.stopped = False
        self._thread: threading.Thread | None = None

    def add(self, duty: TimerCallback) -> Timer:
        self._timers.append(timer := Timer(duty, self.wake_event))
        return timer

    def start(self, name: str, on_exit: Callable[[], object] = lambda: None) -> None:
        """Run the timers on a new thread until `stop`, and then call `on_exit`."""

        def run() -> None:
            self.run_until(lambda: self.stopped)
            on_exit()
            self.wake_event.close()

        self._thread = new_daemon_thread(run, f"mqlite {name}")
        self._thread.start()

    def stop(self, timeout: float) -> None:
        """Tells the thread to stop, and waits up to `timeout` seconds for it; 0 does not wait."""
        self.stopped = True
        self.wake_event.set()
        if self._thread is not None and timeout:
            self._thread.join(timeout)

    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedules a call on the scheduler's thread, before its next duty."""
        self._calls.append(call)
        self.wake_event.set()

    def run_due(self) -> bool:
        """Runs each due timer once. Returns whether anything ran."""
        now, now_s, ran = self._clock.elapsed(), monotonic(), False
        for timer in self._timers:
            if (
                self._calls
                or timer.woken
                or timer.due_at_clock_ms <= now
                or timer.due_at_monotonic_s <= now_s
            ):
                try:
                    while self._calls:
                        self._calls.popleft()()
                    if (
                        timer.woken
                        or timer.due_at_clock_ms <= now
                        or timer.due_at_monotonic_s <= now_s
                    ):
                        timer.run(now)
                except Exception as error:
                    self._fail(error)
                now, now_s, ran = self._clock.elapsed(), monotonic(), True
        return ran

    def run_until(self, done: Callable[[], bool], within_s: float = inf) -> None:
        """Runs the timers on this thread until `done` returns true, for at most `within_s` seconds.

        Code that makes `done` true must also set the bell or a timer, to wake this thread.
        """
        bell, end_s = self.wake_event, monotonic() + within_s
        while True:
            self.run_due()
            bell.clear()
            if done() or monotonic() >= end_s:
                return
            # Sleep until the earliest timer is due, by either kind of time.
            at, at_s = (0 if self._calls else NEVER), end_s
            for timer in self._timers:
                at, at_s = (
                    min(at, 0 if timer.woken else timer.due_at_clock_ms),
                    min(at_s, timer.due_at_monotonic_s),
                )
            bell.deadline_monotonic_s = at_s
            if at == NEVER:
                bell.wait()
            elif at <= self._clock.elapsed():
                # This does not block, but lets a subclass of the bell poll its sockets.
                bell.sleep(0)
            else:
                wait_until(self._clock, at, bell)
