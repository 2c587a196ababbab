"""A store's interface to the other processes that have its file open.

Each process has a numbered *slot* (`registry.py`). The processes share hints through the *board*, a
memory-mapped file (`board.py`). The `WakeupSender` sends wake-ups to other processes, and the `WakeupListener`
receives theirs (`wakeups.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from mqlite.clock import Clock
from mqlite.engine.steps import Effect, QueueDeleted, QueuePaused, WakeWaiters, WorkDue
from mqlite.observation.recorder import StoreMeters
from mqlite.sleep_watch import SuspendDetector
from mqlite.stores.sqlite.processes import board, wakeups
from mqlite.stores.sqlite.processes.access import FileAccess
from mqlite.stores.sqlite.processes.board import SharedMemoryState
from mqlite.stores.sqlite.processes.counters import SharedCounters
from mqlite.stores.sqlite.processes.wakeups import WakeupListener, WakeupSender

_SOON_MS: Final = 2_000
"""Maintenance that is due later than this wakes no other process. They find it by polling."""
_HEARTBEAT_VALID_MS: Final = 1_000
"""A process counts as running for this long after its last heartbeat."""
_MAX_POSTPONED_MS: Final = 10_000
"""`postpone_expiry` ignores a time that is further in the future than this."""
_AFTER_SLEEP_MS: Final = 8_000
"""The time that workers get to renew their leases after the machine has slept."""


class ProcessCoordinator:
    """Combines the file locks, wake-ups and shared counters. For a database in memory `lock_database` is
    never called, and there are no other processes."""

    def __init__(self, database: Path | None, clock: Clock, recorder: StoreMeters) -> None:
        self.shared_state = SharedMemoryState()
        self.is_broker = False
        """Whether this process is a broker (mqlite's server), which has priority for
        maintenance."""
        self.access: FileAccess | None = None
        self._database = database = database or Path()
        self.bell = WakeupSender(database, self.shared_state)
        self.listener = WakeupListener(database, self.shared_state)
        self.counters = SharedCounters(database, recorder)
        self._clock = clock
        self._sleep_watch = SuspendDetector(clock)
        self._recorder = recorder
        self._listening = False

    def lock_database(self, undo: ExitStack, *, share: bool) -> FileAccess:
        """Takes the locks on the database. Raises DatabaseLocked, Unavailable."""
        access = self.access = FileAccess(self._database, self.shared_state, share=share)
        undo.callback(access.release)
        undo.callback(self.counters.detach)
        undo.callback(self.bell.close)
        undo.callback(self.listener.close, tidy=True)
        return access

    def register_process(self) -> None:
        """Takes a slot, and starts sharing metrics with other processes. Raises Unavailable."""
        assert self.access is not None
        self.access.register_process(self._clock.now())
        self._use_slot(self.access.registry.slot)
        if self.access.is_only_process:
            self.shared_state.numbers[board.CLOCK_OFFSET] = self._sleep_watch.clock_offset_ms
        self._recorder.started_at_ms = self.shared_state.numbers[board.OPENED_AT]
        self._recorder.merge_other_processes = self.counters.merge_other_processes
        self._recorder.storage.on_measurement = self.counters.record_duration

    def _use_slot(self, slot: int) -> None:
        self.bell.own_slot = slot
        self.counters.attach(slot)

    def listen(self) -> None:
        if self.access is not None:
            self._listening = True
            self.listener.listen(self.access.registry.slot)

    def interrupt_listener(self) -> None:
        """Wakes this process's own listening thread, by sending it a datagram."""
        if self.listener.slot < board.MAX_PROCESS_SLOTS:
            self.bell.wake_process(self.listener.slot)

    def restore_companion_files(self) -> None:
        """Recreates mqlite's files next to the database, if they were deleted."""
        if self.access is not None:
            has_new_slot = self.access.recreate_missing_files(self._clock.now())
            if has_new_slot:
                self._use_slot(self.access.registry.slot)
            if self._listening and (has_new_slot or not self.listener.socket_file_exists):
                self.listen()

    def postpone_expiry(self, until: int = 0) -> int:
        """Keeps all processes from ending workers' leases on messages before `until`. Returns the
        time until which expiry is now postponed, or 0. Pass 0 to only ask for that time.

        Expiry is also postponed after the machine has slept. A time far in the future is ignored,
        because the clock must have been set back.
        """
        numbers = self.shared_state.numbers
        # The offset is wall time minus monotonic time. It grows while the machine sleeps, and
        # shrinks when the clock is set back. `detect_suspension` measures it anew.
        previous_offset = self._sleep_watch.clock_offset_ms
        if slept := self._sleep_watch.detect_suspension(numbers[board.CLOCK_OFFSET]):
            numbers[board.LEASE_EXPIRY_POSTPONED_UNTIL] = self._clock.now() + _AFTER_SLEEP_MS
        # Write the offset only when this process sees it change, because a process in a container
        # may have a different monotonic clock.
        if slept or self._sleep_watch.clock_offset_ms < previous_offset - _HEARTBEAT_VALID_MS:
            numbers[board.CLOCK_OFFSET] = self._sleep_watch.clock_offset_ms
        if until and not slept:
            numbers[board.LEASE_EXPIRY_POSTPONED_UNTIL] = until
        until = numbers[board.LEASE_EXPIRY_POSTPONED_UNTIL]
        return until if until < self._clock.now() + _MAX_POSTPONED_MS else 0

    def register_lease_holder(self) -> str:
        """Registers this process as a lease holder. Returns the text that identifies it in its
        lease tokens."""
        return "" if self.access is None else self.access.registry.register_as_lease_holder()

    def close(self) -> None:
        """Lets this process's leases outlive it, unless it was the first to open the file. One CLI
        command can then receive a message, and a later one complete it."""
        if self.access is not None and not self.access.is_only_process:
            self.access.registry.let_leases_outlive_process()

    def begin_close_and_check_last(self) -> bool:
        """Starts closing, and returns whether no other process has the file open."""
        return self.access is None or self.access.begin_close_and_check_last()

    def find_dead_lease_holders(self, *, read_slot_files: bool) -> Iterable[str]:
        """Yields the `hold_leases` text of each lease holder that has died."""
        return (
            ()
            if self.access is None
            else self.access.registry.iter_dead_lease_marks(scan_files=read_slot_files)
        )

    def record_heartbeat(self, running: bool = True) -> None:
        """Records a heartbeat of this process's maintenance threads. Pass False when they stop."""
        now = self._clock.now() * running  # 0 if not running
        self.shared_state.numbers[board.MAINTENANCE_HEARTBEAT_AT] = now
        if self.is_broker:
            self.shared_state.numbers[board.BROKER_SEEN_AT] = now

    def is_maintained(self) -> bool:
        """Whether some process runs its maintenance threads, and is not suspended."""
        return (
            abs(self._clock.now() - self.shared_state.numbers[board.MAINTENANCE_HEARTBEAT_AT])
            < _HEARTBEAT_VALID_MS
        )

    def defers_to_broker(self) -> bool:
        """Whether another process is a broker for this file, and is not suspended."""
        seen_at = self.shared_state.numbers[board.BROKER_SEEN_AT]
        return not self.is_broker and abs(self._clock.now() - seen_at) < _HEARTBEAT_VALID_MS

    def wake_other_processes(self, effects: Sequence[Effect]) -> None:
        """Wakes the processes that a commit's *effects* (its notifications) concern. New messages
        are left out, because `Waiters` announces those."""
        for effect in effects:
            if isinstance(effect, WorkDue):
                if (
                    effect.at < self._clock.now() + _SOON_MS
                    and effect.kind in wakeups.BUCKET_BY_DUE_KIND
                ):
                    self.bell.wake_bucket(wakeups.BUCKET_BY_DUE_KIND[effect.kind])
            elif isinstance(effect, WakeWaiters):
                self.bell.wake_channel(effect.channel)
            elif isinstance(effect, QueueDeleted | QueuePaused):  # the queue was deleted or paused
                self.bell.wake_channel(effect.queue_id)
