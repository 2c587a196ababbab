"""The *board*: shared memory (`<database>-state`) for hints that must cost no system call.

Each process that has the file open has a number, its *slot*: see `registry.py`.
"""

from __future__ import annotations

import mmap
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.stores.sqlite.companion_files import CompanionFile

STATE_FILE_SUFFIX: Final = "-state"
MAX_PROCESS_SLOTS: Final = 256
"""Processes with a higher slot number get no wake-ups, and poll."""
WAKEUP_FLAGS_PER_PROCESS: Final = 128
"""The number of wake-up flags for each process. Queues and signals are hashed to them."""

# Indexes into `SharedMemoryState.numbers`. Times are epoch milliseconds.
OPENED_AT: Final = 0
"""When the first of the current processes opened the file."""
OTHER_PROCESS_JOINED: Final = 1
"""1 once a second process has opened the file, or if that cannot be determined."""
CATALOG_CHANGE_MARK: Final = 2
"""Changes after each commit that changes queues or topics."""
BROKER_SEEN_AT: Final = 3
"""When a broker was last seen running."""
CHECKPOINT_STARTED_AT: Final = 4
"""When a process began a checkpoint that it has not finished."""
CHECKPOINT_COUNT: Final = 5
"""The number of complete checkpoints."""
WAITING_SINCE: Final = 6
WRITER_PRIORITY_UNTIL: Final = 7
"""When the longest-waiting writer began to wait, and when its priority expires: see `LockWait`."""
MAINTENANCE_HEARTBEAT_AT: Final = 8
"""When any process was last seen running its maintenance threads."""
INODE_INDEX: Final = 9
"""The inode number of the database file that the processes have open."""
CLOCK_OFFSET: Final = 14
"""Wall time minus monotonic time, which grows while the machine sleeps."""
LEASE_EXPIRY_POSTPONED_UNTIL: Final = 15
"""No lease of a worker expires before this: see `embedded.renewals`."""
WAKEUP_ADDRESSES_START: Final = 16
"""The first of `MAX_PROCESS_SLOTS` numbers: the address at which each process receives wake-ups."""
LEASE_HOLDER_FLAGS_START: Final = WAKEUP_ADDRESSES_START + MAX_PROCESS_SLOTS
"""The first of `MAX_PROCESS_SLOTS` numbers: 1 for each process that may hold leases on messages."""

WAKEUP_FLAGS_OFFSET: Final = 8 * (LEASE_HOLDER_FLAGS_START + MAX_PROCESS_SLOTS)
"""The offset in `SharedMemoryState.memory` of the wake-up flags, one byte per bucket and slot: see
`wakeups`."""
BOARD_SIZE_BYTES: Final = WAKEUP_FLAGS_OFFSET + WAKEUP_FLAGS_PER_PROCESS * MAX_PROCESS_SLOTS


class SharedMemoryState:
    """The mapped file. Until `attach` succeeds, and for a database in memory, it is private
    memory."""

    memory: mmap.mmap | bytearray

    def __init__(self) -> None:
        self.detach()

    def attach(self, database: Path) -> bool:
        """Maps the file. Returns False if it is missing, or too short because the disk was full."""
        # Open the file separately, because a mapping keeps its descriptor open in forked children,
        # and with it any lock on that descriptor.
        with (
            suppress(OSError, ValueError),
            CompanionFile(database, STATE_FILE_SUFFIX, create=False) as file,
        ):
            if file.size >= BOARD_SIZE_BYTES:
                self._use(mmap.mmap(file.descriptor, BOARD_SIZE_BYTES))
                return True
        self.detach()
        return False

    def detach(self) -> None:
        self._use(bytearray(BOARD_SIZE_BYTES))

    @property
    def attached(self) -> bool:
        return isinstance(self.memory, mmap.mmap)

    def _use(self, memory: mmap.mmap | bytearray) -> None:
        """Sets `memory`, and `numbers`, which views its first part as 64-bit integers."""
        self.memory, self.numbers = memory, memoryview(memory)[:WAKEUP_FLAGS_OFFSET].cast("q")
