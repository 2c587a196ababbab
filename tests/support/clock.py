"""The clock for tests with background threads.

If time jumps while a worker waits for a response, that request seems to have taken the whole jump,
and the worker rightly gives up its lease. If time jumps just before a thread computes a deadline,
the deadline never arrives. So this clock first waits until those threads sleep.
"""

import sys
import threading
from traceback import walk_stack

from mqlite.clock import ManualClock
from mqlite.receiver.dispatcher.broker_hints import _PollerThread
from mqlite.receiver.dispatcher.receive_requests import ReceiveSender
from mqlite.receiver.dispatcher.timers import ThreadWakeupEvent, TimerScheduler
from support.patience import eventually

_RUNS_TIMERS = TimerScheduler.run_until.__code__
_RECEIVES = ReceiveSender._send_request.__code__
_POLLS = _PollerThread._run.__code__
_SLEEPS = ThreadWakeupEvent.sleep.__code__
_STARTING_MODULES = {
    "threading",
    "mqlite.runtime.threads",
    "mqlite.runtime.forks",
    TimerScheduler.__module__,
}
"""A thread that runs only in these modules has not reached its work yet."""


class IdleClock(ManualClock):
    """Moves only when the threads that use it are idle. Handlers may still run."""

    def advance(self, ms):
        self.wait_until_idle()
        return self.advance_while_busy(ms)

    def advance_while_busy(self, ms):
        """For a test in which time passes during a request, for example one that hangs."""
        return super().advance(ms)

    def wait_until_idle(self):
        # A thread can wake one that a check has already passed, so a second check must agree.
        eventually(lambda: (sleeps := self._sleeps()) is not None and sleeps == self._sleeps())

    def _sleeps(self):
        """Returns the frames in which a worker's threads sleep, or None if any thread has work."""
        with self._lock:
            waits = [(wait._event, until) for wait, until in self._waits.items()]
        if any(event.is_set() or until <= self.elapsed() for event, until in waits):
            return None
        # The test's broker uses this clock too, and waits on an asyncio event for each long poll.
        long_polls = sum(not isinstance(event, threading.Event) for event, _ in waits)
        sleeps = set()
        for top in sys._current_frames().values():
            frames = {frame.f_code: frame for frame, _ in walk_stack(top)}
            modules = {frame.f_globals.get("__name__") for frame in frames.values()}
            scheduler = _RUNS_TIMERS in frames and frames[_RUNS_TIMERS].f_locals["self"]
            if "mqlite.client.sync" in modules and (_RECEIVES in frames or _POLLS in frames):
                long_polls -= 1  # Unless the broker holds the request, it is still on its way.
                sleeps.add(frames.get(_RECEIVES) or frames[_POLLS])
            elif scheduler and scheduler._clock is self:
                if _SLEEPS not in frames or scheduler.wake_event.is_set():
                    return None
                sleeps.add(frames[_SLEEPS])
            elif modules <= _STARTING_MODULES and top.f_code.co_name != "wait":
                return None
        return sleeps if long_polls >= 0 else None
