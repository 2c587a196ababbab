"""`<database>-state`: memory that all processes map, for hints that must cost no system call."""

from __future__ import annotations

import mmap
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.stores.sqlite.companion_files import Companion

STATE: Final = "-state"
SLOTS: Final = 256
"""Processes with a higher slot number get no wake-ups, and poll."""
BUCKETS: Final = 128

# Indexes into `Board.numbers`. Times are epoch milliseconds.
OPENED_AT: Final = 0
"""When the first of the present processes opened the file."""
JOINED: Final = 1
"""1 once a second process has opened it, or where that cannot be known."""
CATALOG: Final = 2
"""Changes after each commit that changes queues or topics."""
BROKER_AT: Final = 3
"""When a broker was last seen running."""
CHECKPOINT_AT: Final = 4
"""When a process began a checkpoint that it has not finished."""
CHECKPOINTS: Final = 5
"""How many complete checkpoints there have been."""
WAITING_SINCE: Final = 6
WAITING_UNTIL: Final = 7
"""The writer that has waited longest for the lock: see `LockWait`."""
MAINTAINED_AT: Final = 8
"""When any process was last seen running its maintenance threads."""
INODE: Final = 9
"""The number of the database file that the processes have open."""
CLOCK_OFFSET: Final = 14
"""Wall time minus monotonic time, which grows while the machine sleeps."""
POSTPONED: Final = 15
"""No lease of a worker expires before this: see `embedded.renewals`."""
ADDRESSES: Final = 16
"""For each slot, where its process receives wake-ups."""
HOLDING: Final = ADDRESSES + SLOTS
"""For each slot, 1 if its process may hold leases."""

FLAGS: Final = 8 * (HOLDING + SLOTS)
"""The offset in `Board.memory` of a byte for each bucket and slot: see `wakeups`."""
SIZE: Final = FLAGS + BUCKETS * SLOTS


class Board:
    """The mapping. Until `attach` succeeds it is private memory, as for a database in memory."""

    memory: mmap.mmap | bytearray

    def __init__(self) -> None:
        self.detach()

    def attach(self, database: Path) -> bool:
        """Map the file; False if it is missing, or short because the disk was full."""
        # Opened anew, since a mapping keeps its open file, and so that file's lock, in forked children.
        with suppress(OSError, ValueError), Companion(database, STATE, create=False) as file:
            if file.size >= SIZE:
                self._use(mmap.mmap(file.descriptor, SIZE))
                return True
        self.detach()
        return False

    def detach(self) -> None:
        self._use(bytearray(SIZE))

    @property
    def attached(self) -> bool:
        return isinstance(self.memory, mmap.mmap)

    def _use(self, memory: mmap.mmap | bytearray) -> None:
        self.memory, self.numbers = memory, memoryview(memory)[:FLAGS].cast("q")
