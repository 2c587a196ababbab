"""A store's interface to the other processes that have its file open.

Each process has a numbered *slot* (`registry.py`). The processes share hints through the *board*, a
memory-mapped file (`board.py`). The `Bell` sends wake-ups to other processes, and the `Listener`
receives theirs (`wakeups.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from mqlite.clock import Clock
from mqlite.engine.steps import Due, Effect, Gone, HeldBack, Signal
from mqlite.observation.recorder import Recorder
from mqlite.sleep_watch import SleepWatch
from mqlite.stores.sqlite.processes import board, wakeups
from mqlite.stores.sqlite.processes.access import FileAccess
from mqlite.stores.sqlite.processes.board import Board
from mqlite.stores.sqlite.processes.counters import SharedCounters
from mqlite.stores.sqlite.processes.wakeups import Bell, Listener

_SOON_MS: Final = 2_000
"""Maintenance that is due later than this wakes no other process. They find it by polling."""
_HEARTBEAT_VALID_MS: Final = 1_000
"""A process counts as running for this long after its last heartbeat."""
_MAX_POSTPONED_MS: Final = 10_000
"""`postpone_expiry` ignores a time that is further in the future than this."""
_AFTER_SLEEP_MS: Final = 8_000
"""The time that workers get to renew their leases after the machine has slept."""


class Membership:
    """Combines the file locks, wake-ups and shared counters. For a database in memory `open` is
    never called, and there are no other processes."""

    def __init__(self, database: Path | None, clock: Clock, recorder: Recorder) -> None:
        self.board = Board()
        self.broker = False
        """Whether this process is a broker (mqlite's server), which has priority for
        maintenance."""
        self.access: FileAccess | None = None
        self._database = database = database or Path()
        self.bell = Bell(database, self.board)
        self.listener = Listener(database, self.board)
        self.counters = SharedCounters(database, recorder)
        self._clock = clock
        self._sleep_watch = SleepWatch(clock)
        self._recorder = recorder
        self._listening = False

    def open(self, undo: ExitStack, *, share: bool) -> FileAccess:
        """Takes the locks on the database. Raises DatabaseLocked, Unavailable."""
        access = self.access = FileAccess(self._database, self.board, share=share)
        undo.callback(access.release)
        undo.callback(self.counters.detach)
        undo.callback(self.bell.close)
        undo.callback(self.listener.close, tidy=True)
        return access

    def enter(self) -> None:
        """Takes a slot, and starts sharing metrics with other processes. Raises Unavailable."""
        assert self.access is not None
        self.access.enter(self._clock.now())
        self._use_slot(self.access.registry.slot)
        if self.access.alone:
            self.board.numbers[board.CLOCK_OFFSET] = self._sleep_watch.offset
        self._recorder.started_at_ms = self.board.numbers[board.OPENED_AT]
        self._recorder.merge_others = self.counters.merge
        self._recorder.storage.mirror = self.counters.time

    def _use_slot(self, slot: int) -> None:
        self.bell.own = slot
        self.counters.attach(slot)

    def listen(self) -> None:
        if self.access is not None:
            self._listening = True
            self.listener.listen(self.access.registry.slot)

    def interrupt_listener(self) -> None:
        """Wakes this process's own listening thread, by sending it a datagram."""
        if self.listener.slot < board.SLOTS:
            self.bell.poke(self.listener.slot)

    def restore(self) -> None:
        """Recreates mqlite's files next to the database, if they were deleted."""
        if self.access is not None:
            has_new_slot = self.access.restore(self._clock.now())
            if has_new_slot:
                self._use_slot(self.access.registry.slot)
            if self._listening and (has_new_slot or not self.listener.in_place):
                self.listen()

    def postpone_expiry(self, until: int = 0) -> int:
        """Keeps all processes from ending workers' leases on messages before `until`. Returns the
        time until which expiry is now postponed, or 0. Pass 0 to only ask for that time.

        Expiry is also postponed after the machine has slept. A time far in the future is ignored,
        because the clock must have been set back.
        """
        numbers = self.board.numbers
        # The offset is wall time minus monotonic time. It grows while the machine sleeps, and
        # shrinks when the clock is set back. `has_slept` measures it anew.
        previous_offset = self._sleep_watch.offset
        if slept := self._sleep_watch.has_slept(numbers[board.CLOCK_OFFSET]):
            numbers[board.POSTPONED] = self._clock.now() + _AFTER_SLEEP_MS
        # Write the offset only when this process sees it change, because a process in a container
        # may have a different monotonic clock.
        if slept or self._sleep_watch.offset < previous_offset - _HEARTBEAT_VALID_MS:
            numbers[board.CLOCK_OFFSET] = self._sleep_watch.offset
        if until and not slept:
            numbers[board.POSTPONED] = until
        until = numbers[board.POSTPONED]
        return until if until < self._clock.now() + _MAX_POSTPONED_MS else 0

    def hold_leases(self) -> str:
        """Registers this process as a lease holder. Returns the text that identifies it in its
        lease tokens."""
        return "" if self.access is None else self.access.registry.hold_leases()

    def close(self) -> None:
        """Lets this process's leases outlive it, unless it was the first to open the file. One CLI
        command can then receive a message, and a later one complete it."""
        if self.access is not None and not self.access.alone:
            self.access.registry.keep_leases()

    def is_last(self) -> bool:
        """Starts closing, and returns whether no other process has the file open."""
        return self.access is None or self.access.is_last()

    def dead_holders(self, *, thorough: bool) -> Iterable[str]:
        """Yields the `hold_leases` text of each lease holder that has died."""
        return () if self.access is None else self.access.registry.dead_holders(thorough=thorough)

    def report_running(self, running: bool = True) -> None:
        """Records a heartbeat of this process's maintenance threads. Pass False when they stop."""
        now = self._clock.now() * running  # 0 if not running
        self.board.numbers[board.MAINTAINED_AT] = now
        if self.broker:
            self.board.numbers[board.BROKER_AT] = now

    def is_maintained(self) -> bool:
        """Whether some process runs its maintenance threads, and is not suspended."""
        return (
            abs(self._clock.now() - self.board.numbers[board.MAINTAINED_AT]) < _HEARTBEAT_VALID_MS
        )

    def defers_to_broker(self) -> bool:
        """Whether another process is a broker for this file, and is not suspended."""
        seen_at = self.board.numbers[board.BROKER_AT]
        return not self.broker and abs(self._clock.now() - seen_at) < _HEARTBEAT_VALID_MS

    def announce(self, effects: Sequence[Effect]) -> None:
        """Wakes the processes that a commit's *effects* (its notifications) concern. New messages
        are left out, because `Waiters` announces those."""
        for effect in effects:
            if isinstance(effect, Due):
                if effect.at < self._clock.now() + _SOON_MS and effect.kind in wakeups.DUE:
                    self.bell.ring(wakeups.DUE[effect.kind])
            elif isinstance(effect, Signal):
                self.bell.ring_channel(effect.channel)
            elif isinstance(effect, Gone | HeldBack):  # the queue was deleted or paused
                self.bell.ring_channel(effect.queue_id)
