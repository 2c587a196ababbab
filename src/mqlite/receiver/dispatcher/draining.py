"""Waits for the running handlers to end when a worker shuts down.

This wait is called the *drain*. Each queue has a setting that limits the wait, the *drain timeout*.
Handlers that are still running after the timeout are interrupted, and then killed, where that is
possible (a thread cannot be killed). Their messages are *released*: they return to their queues, so
that another worker can receive them. A job that must never run twice is dead-lettered instead.

The drain runs on the *watchdog*, the thread that detects handler timeouts and expired leases. The
watchdog's timers keep running during the drain.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from mqlite.clock import Clock
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.state import Batch

_KILL_WAIT_S: Final = 10
"""How long the shutdown waits for killed processes to end."""
_MAX_SILENCE_MS: Final = 4000
"""How long the end of a `background` block waits for a response once its handlers have ended. The
process must still close its handle before a process manager kills it. PostgreSQL's store needs a
little over three seconds to find that a statement is only slow."""


class HandlerDrain:
    """Waits for a worker's handlers to end, and stops the handlers that take too long."""

    def __init__(
        self,
        inflight: InFlight,
        watchdog: TimerScheduler,
        clock: Clock,
        *,
        release_unstarted: Callable[[Sequence[Batch]], object],
        release_batches: Callable[[Sequence[Batch]], object],
        last_response_at: Callable[[], float | None],
    ) -> None:
        self.stop_requested_at = 0
        """The time of `clock.elapsed()` from which the drain timeout counts."""
        self.skip_waiting = False
        """Any thread may set this to True, to make the drain timeout expire immediately."""
        self.left_handlers_unfinished = False
        """Whether a handler was still running when the drain timeout expired."""
        self._is_server_silent = False
        self._last_response_at = last_response_at
        self._unsettled_count = -1
        self._silent_at = 0
        """When the server counts as silent, unless `_unsettled_count` changes before."""
        self._inflight = inflight
        self._groups = inflight.groups
        self._watchdog = watchdog
        self._clock = clock
        self._release_unstarted = release_unstarted
        self._release_batches = release_batches
        self._deadline_timer = watchdog.add(lambda now: None)
        """A timer whose only purpose is to wake the watchdog at the deadline of a wait."""

    def run(self, hard_stop_ms: int) -> None:
        """Waits for the handlers until the drain timeout, and then interrupts and kills the rest.

        Three more waits can follow the drain timeout:

        1. Up to `hard_stop_ms`, for the interrupted handlers to end.
        2. Up to `_KILL_WAIT_S`, for the killed processes to end.
        3. Up to `hard_stop_ms`, for the last results and releases to be written to the database.
        """
        for group in self._groups:
            group.executor.announce_shutdown()
        self._release_unstarted(self._inflight.active_batches())
        self._wait_until_empty(self._drain_deadline)
        if self._inflight.active_batches():
            self.left_handlers_unfinished = True
            interrupted_in_each_group = [
                group.executor.interrupt_for_shutdown([*group.batches]) for group in self._groups
            ]
            if any(interrupted_in_each_group):
                self._wait_at_most(hard_stop_ms)
            for group in self._groups:
                group.executor.kill()
            self._watchdog.run_until(self.processes_have_ended, timeout_s=_KILL_WAIT_S)
            self._release_batches(self._inflight.active_batches())
        if not self._is_server_silent:
            self._wait_at_most(hard_stop_ms)

    def processes_have_ended(self) -> bool:
        return not any(group.executor.is_awaiting_process_exit for group in self._groups)

    def _drain_deadline(self) -> int:
        """Returns the time at which to stop waiting for the handlers.

        Queues can have different drain timeouts. The longest timeout applies, among the queues
        whose messages the dispatcher still holds. If it holds no messages, all queues count.
        """
        if self.skip_waiting:
            return 0
        lanes_by_queue = self._inflight.lanes  # a lane holds the settings of a queue
        claims = self._inflight.held_claims()
        queues_with_messages = {claim.queue for claim in claims}
        queues = queues_with_messages or lanes_by_queue.keys()
        timeout_ms = max(lanes_by_queue[queue].settings.drain_ms for queue in queues)
        deadline = self.stop_requested_at + timeout_ms
        if (last_response_s := self._last_response_at()) is None:
            return deadline
        if any(each is not each.lane.partial_batch for each in self._inflight.active_batches()):
            return deadline
        if len(claims) != self._unsettled_count:
            self._unsettled_count = len(claims)
            self._silent_at = self._clock.elapsed() + _MAX_SILENCE_MS
        # One settlement can take a slow server several responses.
        responded_at = self._clock.elapsed() - int((monotonic() - last_response_s) * 1000)
        silent_at = max(self._silent_at, responded_at + _MAX_SILENCE_MS)
        self._is_server_silent = self._clock.elapsed() >= silent_at
        return min(deadline, silent_at)

    def _wait_at_most(self, timeout_ms: int) -> None:
        deadline = self._clock.elapsed() + timeout_ms
        self._wait_until_empty(lambda: deadline)

    def _wait_until_empty(self, get_deadline: Callable[[], int]) -> None:
        """Waits until the dispatcher holds no messages, or until the deadline. The deadline can
        change during the wait, so `get_deadline` is called at each check."""

        def is_done() -> bool:
            deadline = get_deadline()
            self._deadline_timer.schedule_by(deadline)
            return self._inflight.is_empty or self._clock.elapsed() >= deadline

        self._watchdog.run_until(is_done)
