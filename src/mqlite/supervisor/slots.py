"""Memory that a supervisor shares with one child.

It has a slot of a few integers for each batch (one handler call) that was sent to the child. The
slot's index is called the batch's ticket. Unlike the socket, this memory stays usable while the
child is in a long C call, and after the child was killed.
"""

from __future__ import annotations

import mmap
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Final

from mqlite.runtime.locks import new_lock

SLOT_COUNT: Final = 32_768
"""The number of slots, and of entries in the ring buffer."""

# The memory is an array of 64-bit integers: the slots, then a ring buffer, then two flags.
# These are the offsets of the fields within a slot.
_BEGAN: Final = 0
"""When the handler started, on the monotonic clock that all processes share; 0 until then."""
_TIMEOUT: Final = 1
"""The handler's timeout in milliseconds."""
_ONCE: Final = 2
"""1 if the job must never be started twice."""
_REVOKED: Final = 3
"""1 if the supervisor has withdrawn the batch."""
_DEADLINE: Final = 4
"""The time until which the lease is known to be valid."""
_MAX_ATTEMPTS: Final = 5
"""How many attempts the job is allowed."""
_MEMORY: Final = 6
"""The child's memory use in bytes before the handler started."""
_STARVED: Final = 7
"""1 if another task occupied the event loop when the handler timed out."""
_FIELDS_PER_SLOT: Final = 8
_RING: Final = _FIELDS_PER_SLOT * SLOT_COUNT
"""The offset of a ring buffer of plain completions: attempts that succeeded without a result.

Each entry is one integer, so that it is written atomically. Its low `_TICKET_BITS` bits hold
`ticket + 1`, and the others hold the end time. Adding 1 keeps every entry distinct from 0, which
marks an empty entry.
"""
_TICKET_BITS: Final = 16
_POLLED: Final = _RING + SLOT_COUNT
"""The offset of the flag that says that the supervisor is polling the ring buffer."""
_DRAINING: Final = _POLLED + 1
"""The offset of the flag that says that the worker is shutting down."""
_SIZE: Final = 8 * (_DRAINING + 1)
_WRITE_VISIBILITY_S: Final = 0.001
"""How long to wait until the other process can be assumed to see a write; see `SharedBatchSlots.revoke`."""


class SharedBatchSlots:
    """Creates the shared memory, or opens it by `name`: an inherited file descriptor, or a tag on
    Windows."""

    def __init__(self, name: int | str | None = None) -> None:
        self.memory_handle = _create() if name is None else name
        if sys.platform == "win32":
            self._memory = mmap.mmap(-1, _SIZE, str(self.memory_handle))
        else:
            self._memory = mmap.mmap(int(self.memory_handle), _SIZE)
        self._numbers = memoryview(self._memory).cast("q")
        self._free_tickets: list[int] = []
        self._next_unused_ticket = 0
        self._ring_index = 0
        """The next entry of the ring buffer to write (in the child) or to read (in the
        supervisor)."""
        self._ring_lock = new_lock()

    def close_descriptor(self) -> None:
        """Closes the file descriptor once it is no longer needed to open the memory. The mapping
        stays valid."""
        if isinstance(self.memory_handle, int):
            os.close(self.memory_handle)

    @property
    def free_count(self) -> int:
        return SLOT_COUNT - self._next_unused_ticket + len(self._free_tickets)

    def allocate(self, deadline: int) -> int:
        """Allocates a slot and returns its ticket, which stays in use until the child has reported
        on it. `deadline` is the end of the batch's lease."""
        if self._free_tickets:
            ticket = self._free_tickets.pop()
        else:
            ticket, self._next_unused_ticket = (
                self._next_unused_ticket,
                self._next_unused_ticket + 1,
            )
        offset = ticket * _FIELDS_PER_SLOT
        self._numbers[offset + _BEGAN] = self._numbers[offset + _REVOKED] = 0
        self._numbers[offset + _STARVED] = 0
        self._numbers[offset + _DEADLINE] = deadline
        return ticket

    def free(self, ticket: int) -> None:
        self._free_tickets.append(ticket)

    def try_record_start(
        self, ticket: int, now: int, timeout_ms: int, once: bool, max_attempts: int
    ) -> bool:
        """Records the start, in the child, right before it calls the handler. Returns False if the
        batch was revoked."""
        numbers, offset = self._numbers, ticket * _FIELDS_PER_SLOT
        numbers[offset + _TIMEOUT], numbers[offset + _ONCE] = timeout_ms, once
        numbers[offset + _MAX_ATTEMPTS] = min(max_attempts, 2**53)  # must fit in the field
        numbers[offset + _BEGAN] = now
        if numbers[offset + _REVOKED]:
            numbers[offset + _BEGAN] = 0
            return False
        return True

    def try_report_completion(self, ticket: int, ended: int) -> bool:
        """Reports a plain completion from the child, without a system call. Returns False if the
        supervisor is not polling the ring buffer."""
        if not self._numbers[_POLLED]:
            return False
        with self._ring_lock:
            self._numbers[_RING + self._ring_index] = (ended << _TICKET_BITS) | (ticket + 1)
            self._ring_index = (self._ring_index + 1) % SLOT_COUNT
        return True

    def set_supervisor_polling(self, polled: bool) -> None:
        self._numbers[_POLLED] = polled

    @property
    def draining(self) -> bool:
        return bool(self._numbers[_DRAINING])

    def mark_draining(self) -> None:
        self._numbers[_DRAINING] = 1

    def drain_completions(self) -> Iterator[tuple[int, int]]:
        """Yields the ticket and end time of each new completion, in the supervisor."""
        numbers = self._numbers
        while number := numbers[_RING + self._ring_index]:
            numbers[_RING + self._ring_index] = 0
            self._ring_index = (self._ring_index + 1) % SLOT_COUNT
            ended, ticket = divmod(number, 1 << _TICKET_BITS)
            yield ticket - 1, ended

    def revoke(self, tickets: list[int]) -> list[int]:
        """Revokes batches, and returns the tickets of those that have not started and now never
        will.

        The child may be calling `try_record_start` at the same moment. This method writes `_REVOKED` and then
        reads `_BEGAN`, while `try_record_start` does the reverse, so at least one side sees the other's write.
        The sleep substitutes for a memory barrier, which Python lacks.
        """
        for ticket in tickets:
            self._numbers[ticket * _FIELDS_PER_SLOT + _REVOKED] = 1
        if tickets:
            time.sleep(_WRITE_VISIBILITY_S)
        return [ticket for ticket in tickets if not self.started_at(ticket)]

    def started_at(self, ticket: int) -> int:
        """Returns when the handler started, or 0 if it has not."""
        return self._numbers[ticket * _FIELDS_PER_SLOT + _BEGAN]

    def timeout_ms(self, ticket: int) -> int:
        return self._numbers[ticket * _FIELDS_PER_SLOT + _TIMEOUT]

    def is_at_most_once(self, ticket: int) -> bool:
        """Returns whether the job must never be started twice."""
        return bool(self._numbers[ticket * _FIELDS_PER_SLOT + _ONCE])

    def set_memory_bytes_at_start(self, ticket: int, size: int) -> None:
        """Records the child's memory use. The child calls this before `try_record_start`."""
        self._numbers[ticket * _FIELDS_PER_SLOT + _MEMORY] = size

    def memory_bytes_at_start(self, ticket: int) -> int:
        """Returns the child's memory use before the handler started. It is recorded only with a
        memory limit."""
        return self._numbers[ticket * _FIELDS_PER_SLOT + _MEMORY]

    def mark_event_loop_blocked(self, ticket: int) -> None:
        """Records, in the child, that another task occupied the event loop when the handler timed
        out."""
        self._numbers[ticket * _FIELDS_PER_SLOT + _STARVED] = 1

    def was_event_loop_blocked(self, ticket: int) -> bool:
        """Returns whether another task occupied the event loop when the handler timed out."""
        return bool(self._numbers[ticket * _FIELDS_PER_SLOT + _STARVED])

    def max_attempts(self, ticket: int) -> int:
        return self._numbers[ticket * _FIELDS_PER_SLOT + _MAX_ATTEMPTS]

    def lease_deadline(self, ticket: int) -> int:
        """Returns the time until which the lease is known to be valid."""
        return self._numbers[ticket * _FIELDS_PER_SLOT + _DEADLINE]

    def set_lease_deadline(self, ticket: int, deadline: int) -> None:
        """Records the lease's new end after a renewal."""
        self._numbers[ticket * _FIELDS_PER_SLOT + _DEADLINE] = deadline


def _create() -> int | str:
    """Creates the memory and returns its name. On Windows it only chooses the name, and `mmap`
    creates the memory."""
    if sys.platform == "win32":
        return f"mqlite-{secrets.token_hex(16)}"
    if hasattr(os, "memfd_create"):  # needs no writable directory
        descriptor: int = os.memfd_create("mqlite")
    else:
        with tempfile.TemporaryFile() as file:
            descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, _SIZE)
    return descriptor
