"""A store's single interface to the other processes that have its database file open.

`ProcessCoordinator` locks the database, and registers this process in a slot. It then shares three
things with the other processes:

- *Wake-ups*: datagrams that notify a waiting process that there is work for it.
- *Heartbeats*: timestamps in shared memory, which show that a process is running the database's
  maintenance, such as expiring old messages.
- Metrics.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from mqlite.clock import Clock
from mqlite.engine.effects import Effect, QueueDeleted, QueuePaused, WakeWaiters, WorkDue
from mqlite.observation.recorder import StoreMeters
from mqlite.stores.sqlite.processes import wakeups
from mqlite.stores.sqlite.processes.access import FileAccess
from mqlite.stores.sqlite.processes.counters import SharedCounters
from mqlite.stores.sqlite.processes.expiry_postponement import ExpiryPostponement
from mqlite.stores.sqlite.processes.shared_memory import (
    MAINTENANCE_HEARTBEAT_AT,
    MAX_PROCESS_SLOTS,
    OPENED_AT,
    SERVER_HEARTBEAT_AT,
    SharedMemoryState,
)
from mqlite.stores.sqlite.processes.wakeups import WakeupListener, WakeupSender

_WAKE_IF_DUE_WITHIN_MS: Final = 2_000
"""Other processes are woken only for maintenance work that is due within this time. They find later
work by polling."""
_HEARTBEAT_VALID_MS: Final = 1_000
"""A process counts as running for this long after its last heartbeat."""


class ProcessCoordinator:
    """Combines the file locks, shared memory, wake-ups and shared counters of one store."""

    def __init__(self, database: Path | None, clock: Clock, meters: StoreMeters) -> None:
        self.shared_state = SharedMemoryState()
        self.is_server = False
        """Whether this process is the broker or the main process of `mqlite worker`. Other
        processes let such a *server* go first in running maintenance.
        """
        self.access: FileAccess | None = None
        """The locks on the database. It stays None for a database in memory."""
        self._database = database = database or Path()
        self.wakeup_sender = WakeupSender(database, self.shared_state)
        self.listener = WakeupListener(database, self.shared_state)
        self.counters = SharedCounters(database, meters)
        self.expiry_postponement = ExpiryPostponement(self.shared_state, clock)
        self._clock = clock
        self._meters = meters
        self._is_listening = False

    def lock_database(self, cleanup: ExitStack, *, share: bool) -> FileAccess:
        """Takes the locks on the database. Raises DatabaseLocked, Unavailable."""
        access = self.access = FileAccess(self._database, self.shared_state, share=share)
        cleanup.callback(access.release)
        cleanup.callback(self.counters.detach)
        cleanup.callback(self.wakeup_sender.close)
        cleanup.callback(self.listener.close, remove_address=True)
        return access

    def register_process(self) -> None:
        """Takes a slot, and starts sharing metrics with other processes. Raises Unavailable."""
        assert self.access is not None
        self.access.register_process(self._clock.now())
        self._use_slot(self.access.registry.slot)
        if self.access.is_only_process:
            self.expiry_postponement.share_clock_offset()
        self._meters.started_at_ms = self.shared_state.numbers[OPENED_AT]
        self._meters.merge_other_processes = self.counters.merge_other_processes
        self._meters.storage.on_measurement = self.counters.record_duration

    def _use_slot(self, slot: int) -> None:
        self.wakeup_sender.own_slot = slot
        self.counters.attach(slot)

    def listen(self) -> None:
        """Opens the socket on which this process receives wake-ups."""
        if self.access is not None:
            self._is_listening = True
            self.listener.listen(self.access.registry.slot)

    def interrupt_listener(self) -> None:
        """Wakes this process's own listening thread, by sending it a datagram."""
        if self.listener.slot < MAX_PROCESS_SLOTS:  # otherwise the listener has no socket
            self.wakeup_sender.wake_process(self.listener.slot)

    def restore_companion_files(self) -> None:
        """Recreates mqlite's files next to the database, if they were deleted."""
        if self.access is not None:
            has_new_slot = self.access.recreate_missing_files(self._clock.now())
            if has_new_slot:
                self._use_slot(self.access.registry.slot)
            if self._is_listening and (has_new_slot or self.listener.socket_file_was_deleted):
                self.listen()

    def register_lease_holder(self) -> str:
        """Records that this process is a lease holder. Returns the id with which this process must
        mark its leases, or "" for a database in memory.
        """
        return "" if self.access is None else self.access.registry.register_as_lease_holder()

    def find_dead_lease_holders(self, *, read_slot_files: bool) -> Iterable[str]:
        """Yields the id of each lease holder that has died.

        Each lease holder is recorded both in shared memory and in a file for its slot. With
        `read_slot_files`, the search reads all those files instead of relying on shared memory.
        """
        if self.access is None:
            return ()
        return self.access.registry.iter_dead_lease_holders(read_slot_files=read_slot_files)

    def let_leases_outlive_process(self) -> None:
        """Keeps other processes from ending this process's leases after it has closed the database.
        One CLI command can then receive a message, and a later command can complete the message.

        This is for a command that runs next to an application. So it does nothing in the process
        that opened the database first (`is_only_process`), whose leases end when it closes.
        """
        if self.access is not None and not self.access.is_only_process:
            self.access.registry.let_leases_outlive_process()

    def begin_close_and_check_last(self) -> bool:
        """Starts closing, and returns whether no other process has the database open."""
        return self.access is None or self.access.begin_close_and_check_last()

    def record_heartbeat(self, running: bool = True) -> None:
        """Records that this process's maintenance threads are alive. With `running=False`, clears
        the heartbeat instead."""
        heartbeat_at = self._clock.now() if running else 0
        self.shared_state.numbers[MAINTENANCE_HEARTBEAT_AT] = heartbeat_at
        if self.is_server:
            self.shared_state.numbers[SERVER_HEARTBEAT_AT] = heartbeat_at

    def any_process_runs_maintenance(self) -> bool:
        """Whether the maintenance threads of some process have a recent heartbeat."""
        age_ms = self._clock.now() - self.shared_state.numbers[MAINTENANCE_HEARTBEAT_AT]
        return abs(age_ms) < _HEARTBEAT_VALID_MS

    def other_process_is_server(self) -> bool:
        """Whether another process is a server with a recent heartbeat. Always False in a server."""
        seen_at = self.shared_state.numbers[SERVER_HEARTBEAT_AT]
        return not self.is_server and abs(self._clock.now() - seen_at) < _HEARTBEAT_VALID_MS

    def wake_other_processes(self, effects: Sequence[Effect]) -> None:
        """Wakes the processes that are waiting for a change that a commit has made.

        New messages are left to the store's `Waiters`, which first offers them to this process's
        own receivers.
        """
        for effect in effects:
            if isinstance(effect, WorkDue):
                is_due_soon = effect.at < self._clock.now() + _WAKE_IF_DUE_WITHIN_MS
                if is_due_soon and effect.kind in wakeups.BUCKET_BY_DUE_KIND:
                    self.wakeup_sender.wake_bucket(wakeups.BUCKET_BY_DUE_KIND[effect.kind])
            elif isinstance(effect, WakeWaiters):
                self.wakeup_sender.wake_channel(effect.channel)
            elif isinstance(effect, QueueDeleted | QueuePaused):
                self.wakeup_sender.wake_channel(effect.queue_id)
