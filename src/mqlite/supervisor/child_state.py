"""Decides when a worker's supervisor tells a child process to exit, and when it kills the child.

A child normally goes through the states STARTING, READY, RETIRED and EXITING. When the supervisor
wants to be rid of a child, it also sets a deadline, `kill_at`. A child that is still alive at that
deadline is KILLED.

This module reads no clock and touches no process. The supervisor passes in the time and what it has
observed, and carries out the result of `next_action`.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Literal

from mqlite.receiver.backoff import NEVER

UNRESPONSIVE_MS: Final = 10_000
"""How long the supervisor waits for a sign of life from a child that has failed to start a job in
time. After that it kills the child, unless the child is running a handler."""
DISCONNECTED_GRACE_MS: Final = 3000
"""How long a child may live after its socket has closed. A dying process closes its socket shortly
before its exit status is available, and this delay lets the supervisor learn that status."""
EXIT_GRACE_MS: Final = 10_000
"""How long a child may take to exit. In this time it runs the application's cleanup code, and waits
for any threads that jobs left running."""
_STARTING_GRACE_MS: Final = 5000
"""How long a child that is still starting may take to exit. It may be writing, and a libSQL server
keeps the write lock of a killed process for seconds."""
_TRACING_GRACE_MS: Final = 5000
"""How long a kill waits for a child that is sending the errors of its interrupted jobs."""


class ChildState(StrEnum):
    STARTING = "starting"
    """The child is loading the application."""
    READY = "ready"
    STALLED = "stalled"
    """The child failed to start a job in time, and has shown no sign of life since."""
    RETIRED = "retired"
    """The child gets no more work, but finishes its current jobs."""
    EXITING = "exiting"
    """The child was ordered to exit."""
    KILLED = "killed"


_STARTING, _READY, _STALLED, _RETIRED, _EXITING, _KILLED = ChildState

TRANSITIONS: Final = {
    (_STARTING, "become_ready"): _READY,
    (_READY, "stall"): _STALLED,
    (_STALLED, "respond"): _READY,
    (_STARTING, "retire"): _RETIRED,
    (_READY, "retire"): _RETIRED,
    (_STALLED, "retire"): _RETIRED,
    (_RETIRED, "exit"): _EXITING,
    (_RETIRED, "kill"): _KILLED,
    (_EXITING, "kill"): _KILLED,
}
"""Maps a state and an event to the next state. Other combinations have no effect. The process may
die in any state."""


class ChildLifecycle:
    """The state of one child process. Times are milliseconds of `Clock.elapsed`."""

    def __init__(self, now: int) -> None:
        self.state = _STARTING
        self.started_at = now
        self.last_heard_at = now
        """When the child last sent a sign of life, or when it stalled, whichever is later."""
        self.last_stalled_at = 0
        self.ready_at: int | None = None
        """When the child reported that it is ready; None until then."""
        self.connected = True
        """Whether the child's socket is still open."""
        self.kill_at = NEVER
        """When the child is to be killed."""
        self._traces_until = 0
        self.kill_reason = ""
        """The reason for that kill, for the log and for error messages."""
        self.jobs_may_have_caused_kill = False
        """Whether the reason for the kill may be a job's fault, as with too much memory use. The
        supervisor needs this to decide whether the killed jobs count as failed."""
        self.exceeded_memory_limit = False
        """Whether a kill was scheduled because the running jobs use too much memory."""
        self.has_overdue_handler = False
        """Whether the child has an *overdue* handler. A handler that is asked to stop, for example
        after a timeout, gets a grace period. It is overdue if it still runs after that."""
        self.overdue_handler_affected_others = False
        """Whether a handler has blocked other jobs in this child, or put them at risk of being
        killed with it. If so, a job that timed out here is retried in a process of its own."""

    @property
    def available(self) -> bool:
        """Whether the child may be sent new work."""
        return self.state is _READY and self.connected

    @property
    def retired(self) -> bool:
        return self.state in (_RETIRED, _EXITING, _KILLED)

    @property
    def is_exiting_or_killed(self) -> bool:
        """Whether the supervisor has killed the child or ordered it to exit."""
        return self.state in (_EXITING, _KILLED)

    @property
    def killed(self) -> bool:
        return self.state is _KILLED

    def _transition(self, event: str) -> bool:
        """Applies an event of `TRANSITIONS`. Returns False if it has no effect in the current
        state."""
        next_state = TRANSITIONS.get((self.state, event))
        if next_state is None:
            return False
        self.state = next_state
        return True

    def mark_ready(self, now: int) -> None:
        """Records that the child has loaded the application."""
        self.ready_at = now
        self._transition("become_ready")

    def record_sign_of_life(self, now: int) -> None:
        """Records that the child has sent a sign of life, which ends a stall."""
        self.last_heard_at = now
        self._transition("respond")

    def record_stall(self, now: int) -> None:
        """Records that the child has failed to start a job in time. `UNRESPONSIVE_MS` counts from
        now."""
        self.last_heard_at = self.last_stalled_at = now
        self._transition("stall")

    def record_tracing(self, now: int, *, is_finished: bool) -> None:
        self._traces_until = 0 if is_finished else now + _TRACING_GRACE_MS

    def retire(self) -> bool:
        """Retires the child. Returns False if it was already retired."""
        return self._transition("retire")

    def schedule_kill(self, at: int, reason: str) -> None:
        """Retires the child, and schedules its kill for the time `at`. If a kill is already
        scheduled for an earlier time, that earlier time stays."""
        self.retire()
        if at < self.kill_at:
            self.kill_at, self.kill_reason = at, reason

    def schedule_immediate_kill(self, reason: str) -> None:
        self.schedule_kill(at=0, reason=reason)

    def record_overdue_or_cancel_kill(self, is_overdue: bool, *, may_cancel_kill: bool) -> None:
        """Records whether the child has an overdue handler. Cancels the kill if it no longer does.

        The supervisor schedules a kill when a handler becomes overdue, because nothing else can
        force the handler to stop. If the handler stops by itself, the kill would only harm the
        child's other jobs. `may_cancel_kill` is false if a shutdown is killing the child anyway.
        """
        stopped_after_all = self.has_overdue_handler and not is_overdue
        if stopped_after_all and may_cancel_kill and not self.is_exiting_or_killed:
            self.kill_at = NEVER
        self.has_overdue_handler = is_overdue

    def schedule_kill_if_over_memory(
        self, now: int, used_bytes: int, bytes_in_new_child: int, limit_bytes: int, grace_ms: int
    ) -> None:
        """Schedules a kill if the running jobs need more memory than `limit_bytes`.

        The running jobs should not be killed for memory that earlier jobs left behind. So the
        decision uses `bytes_in_new_child`, an estimate of what the running jobs would use in a
        fresh process. `used_bytes`, the child's actual use, appears only in the reason for the
        kill.

        The jobs get `grace_ms` to finish. If the estimate is at least twice the limit, the kill is
        immediate.
        """
        if bytes_in_new_child > limit_bytes:
            self.jobs_may_have_caused_kill = self.exceeded_memory_limit = True
            delay_ms = grace_ms if bytes_in_new_child < 2 * limit_bytes else 0
            self.schedule_kill(
                now + delay_ms,
                f"it used {used_bytes / 2**20:.1f} MiB of memory, and --max-memory-per-child is"
                f" {limit_bytes >> 20} MiB",
            )

    def next_action(
        self, now: int, *, is_running_handler: bool, has_pending_work: bool
    ) -> Literal["exit", "kill", None]:
        """Advances the state machine, and returns what the caller must now do with the process.

        `has_pending_work` says whether the child still has jobs to run or log records to write.
        """
        if (
            self.state is _STALLED
            and not is_running_handler
            and now - self.last_heard_at > UNRESPONSIVE_MS
        ):
            self.schedule_kill(now, "it does not respond")
        if not (self.connected or self.is_exiting_or_killed):
            self.jobs_may_have_caused_kill = True
            self.schedule_kill(
                now + DISCONNECTED_GRACE_MS, "it has closed its connection to the supervisor"
            )
        action: Literal["exit", "kill", None] = None
        if self.state is _RETIRED and self.connected and not has_pending_work:
            self._transition("exit")
            action = "exit"
            grace_ms = _STARTING_GRACE_MS if self.ready_at is None else EXIT_GRACE_MS
            self.schedule_kill(now + grace_ms, "it did not exit in time")
        if now >= max(self.kill_at, self._traces_until) and self.state in (_RETIRED, _EXITING):
            self._transition("kill")
            action = "kill"
        return action
