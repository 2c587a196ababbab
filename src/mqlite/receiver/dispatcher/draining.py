"""Waits for the running handlers to end when a worker shuts down.

The drain timeout, a setting of each queue, limits this wait. Handlers that outlast it are
interrupted, and then killed. Their messages are released, which returns them to their queues.

This is the first phase of shutting down the dispatcher, which receives a worker's messages and
starts their handlers. It runs on the dispatcher's watchdog thread, whose other timers keep running
during the wait.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from mqlite.clock import Clock
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.state import Batch

_KILL_WAIT_S: Final = 10
"""How long the shutdown waits for killed processes to end."""


class HandlerDrain:
    """Waits for every batch to end, and forces it to if necessary. A batch is the messages for one
    handler call, and an executor is the object that makes those calls."""

    def __init__(
        self,
        inflight: InFlight,
        watchdog: TimerScheduler,
        clock: Clock,
        *,
        release_unstarted: Callable[[Sequence[Batch]], object],
        release_batches: Callable[[Sequence[Batch]], object],
    ) -> None:
        self.stop_requested_at = 0
        """The time of `clock.elapsed()` from which the drain timeout counts."""
        self.skip_waiting = False
        """Set, from any thread, to make the drain timeout expire immediately."""
        self.left_handlers_unfinished = False
        """Whether a handler was still running when the drain timeout expired."""
        self._inflight = inflight
        """Tracks the messages that the dispatcher holds."""
        self._groups = inflight.groups
        """For each process that runs handlers, its executor and its batches."""
        self._watchdog = watchdog
        self._clock = clock
        self._release_unstarted = release_unstarted
        self._release_batches = release_batches
        self._deadline_timer = watchdog.add(lambda now: None)
        """Does nothing but wake the watchdog thread when a wait must end."""

    def run(self, hard_stop_ms: int) -> None:
        """Waits for the handlers until the drain timeout, and then interrupts and kills the rest.

        `hard_stop_ms` limits each of two further waits: for the interrupted handlers to end, and
        for the last outcomes to be stored.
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
        self._wait_at_most(hard_stop_ms)

    def processes_have_ended(self) -> bool:
        return not any(group.executor.is_awaiting_process_exit for group in self._groups)

    def _drain_deadline(self) -> int:
        """Returns when the longest drain timeout ends, among the queues that still have messages in
        progress. If there are none, it considers all queues."""
        if self.skip_waiting:
            return 0
        lanes_by_queue = self._inflight.lanes  # a lane has one queue's settings and state
        queues_with_messages = {claim.queue for claim in self._inflight.held_claims()}
        queues = queues_with_messages or lanes_by_queue.keys()
        timeout_ms = max(lanes_by_queue[queue].settings.drain_ms for queue in queues)
        return self.stop_requested_at + timeout_ms

    def _wait_at_most(self, timeout_ms: int) -> None:
        deadline = self._clock.elapsed() + timeout_ms
        self._wait_until_empty(lambda: deadline)

    def _wait_until_empty(self, get_deadline: Callable[[], int]) -> None:
        """Waits until no message is held, or until the deadline, which may change meanwhile."""

        def is_done() -> bool:
            deadline = get_deadline()
            self._deadline_timer.schedule_by(deadline)
            return self._inflight.is_empty or self._clock.elapsed() >= deadline

        self._watchdog.run_until(is_done)
