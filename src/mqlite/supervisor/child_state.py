"""The life of a child process: its states, their transitions, and when the supervisor ends it.

Nothing here reads a clock or touches a process. The caller passes the time and what it has observed, and
carries out the orders.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Literal

from mqlite.receiver.backoff import NEVER

UNRESPONSIVE_MS: Final = 10_000
DISCONNECTED_MS: Final = 3000
"""A child that dies closes its socket a moment before it can be waited for."""
EXIT_MS: Final = 10_000
"""For stop hooks, exit handlers, and threads that jobs have left behind."""


class ChildState(StrEnum):
    STARTING = "starting"
    """It loads the application."""
    READY = "ready"
    STALLED = "stalled"
    """It has let work wait, and has not responded since."""
    RETIRED = "retired"
    """It gets no more work, and finishes what it has."""
    EXITING = "exiting"
    """It was told to exit."""
    KILLED = "killed"


_STARTING, _READY, _STALLED, _RETIRED, _EXITING, _KILLED = ChildState

TRANSITIONS: Final = {
    (_STARTING, "greet"): _READY,
    (_READY, "stall"): _STALLED,
    (_STALLED, "respond"): _READY,
    (_STARTING, "retire"): _RETIRED,
    (_READY, "retire"): _RETIRED,
    (_STALLED, "retire"): _RETIRED,
    (_RETIRED, "exit"): _EXITING,
    (_RETIRED, "kill"): _KILLED,
    (_EXITING, "kill"): _KILLED,
}
"""The state after each event. In any other state the event has no effect, and in each the process may die."""


class ChildLife:
    """Times are milliseconds of `Clock.elapsed`."""

    def __init__(self, now: int) -> None:
        self.state = _STARTING
        self.started = self.heard = now
        self.ready_at: int | None = None
        self.connected = True
        self.kill_at = NEVER
        self.killed_for = ""
        self.suspicious = False
        """It is killed for something that any of its running jobs may have done."""
        self.over_memory = False
        self.has_overdue = False
        """A handler in it has not stopped within its grace period."""
        self.had_bystanders = False
        """Other jobs were running when one did not stop."""

    @property
    def available(self) -> bool:
        return self.state is _READY and self.connected

    @property
    def retired(self) -> bool:
        return self.state in (_RETIRED, _EXITING, _KILLED)

    @property
    def dismissed(self) -> bool:
        """Whether its end is the supervisor's doing."""
        return self.state in (_EXITING, _KILLED)

    @property
    def killed(self) -> bool:
        return self.state is _KILLED

    def _move(self, event: str) -> bool:
        state = TRANSITIONS.get((self.state, event))
        self.state = state or self.state
        return state is not None

    def greet(self, now: int) -> None:
        self.ready_at = now
        self._move("greet")

    def respond(self, now: int) -> None:
        self.heard = now
        self._move("respond")

    def stall(self, now: int) -> None:
        self.heard = now
        self._move("stall")

    def retire(self) -> bool:
        """Returns whether it was not retired before."""
        return self._move("retire")

    def kill_by(self, at: int, reason: str) -> None:
        self.retire()
        if at < self.kill_at:
            self.kill_at, self.killed_for = at, reason

    def note_overdue(self, overdue: bool, *, may_spare: bool) -> None:
        """If the handler has stopped after all, the other jobs need not be killed."""
        if self.has_overdue and not overdue and may_spare and not self.dismissed:
            self.kill_at = NEVER
        self.has_overdue = overdue

    def exceed_memory(self, now: int, used: int, needed: int, cap: int, grace_ms: int) -> None:
        """It is killed only if its present jobs would exceed the cap in a new child too, where they would
        have `needed` so many bytes."""
        if needed > cap:
            self.suspicious = self.over_memory = True
            self.kill_by(
                now + (grace_ms if needed < 2 * cap else 0),
                f"it used {used / 2**20:.1f} MiB of memory, and --max-memory-per-child is"
                f" {cap >> 20} MiB",
            )

    def next_order(self, now: int, *, running: bool, needed: bool) -> Literal["exit", "kill", None]:
        """What the caller must do now. It is `needed` while it has work or log records to write."""
        if self.state is _STALLED and not running and now - self.heard > UNRESPONSIVE_MS:
            self.kill_by(now, "it does not respond")
        if not (self.connected or self.dismissed):
            self.suspicious = True
            self.kill_by(now + DISCONNECTED_MS, "it has closed its connection to the supervisor")
        exits = self.connected and not needed and self._move("exit")
        if exits:
            self.kill_by(now + (0 if self.ready_at is None else EXIT_MS), "it did not exit in time")
        if now >= self.kill_at and self._move("kill"):
            return "kill"
        return "exit" if exits else None
