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
import threading
import time
from collections.abc import Iterator
from typing import Final

CAPACITY: Final = 32_768

_BEGAN: Final = 0
"""When the handler started, on the monotonic clock that all processes share; 0 until then."""
_TIMEOUT: Final = 1
_ONCE: Final = 2
_REVOKED: Final = 3
_DEADLINE: Final = 4
_MAX_ATTEMPTS: Final = 5
_MEMORY: Final = 6
_STARVED: Final = 7
_WIDTH: Final = 8
_RING: Final = _WIDTH * CAPACITY
"""The offset of a ring buffer of plain completions. Each entry packs the end time and the ticket
plus 1 into one integer, so that it is written atomically."""
_TICKET_BITS: Final = 16
_POLLED: Final = _RING + CAPACITY
_DRAINING: Final = _POLLED + 1
_SIZE: Final = 8 * (_DRAINING + 1)
_VISIBLE_S: Final = 0.001


class Slots:
    """Creates the shared memory, or opens it by `name`: an inherited file descriptor, or a tag on
    Windows."""

    def __init__(self, name: int | str | None = None) -> None:
        self.name = _create() if name is None else name
        if sys.platform == "win32":
            self._memory = mmap.mmap(-1, _SIZE, str(self.name))
        else:
            self._memory = mmap.mmap(int(self.name), _SIZE)
        self._numbers = memoryview(self._memory).cast("q")
        self._free: list[int] = []
        self._used = 0
        self._cursor = 0
        self._finishing = threading.Lock()

    def close_name(self) -> None:
        """Closes the file descriptor once it is no longer needed to open the memory. The mapping
        stays valid."""
        if isinstance(self.name, int):
            os.close(self.name)

    @property
    def free_count(self) -> int:
        return CAPACITY - self._used + len(self._free)

    def take(self, deadline: int) -> int:
        """Allocates a slot and returns its ticket, which stays in use until the child has reported
        on it."""
        if self._free:
            ticket = self._free.pop()
        else:
            ticket, self._used = self._used, self._used + 1
        at = ticket * _WIDTH
        self._numbers[at + _BEGAN] = self._numbers[at + _REVOKED] = 0
        self._numbers[at + _STARVED] = 0
        self._numbers[at + _DEADLINE] = deadline
        return ticket

    def free(self, ticket: int) -> None:
        self._free.append(ticket)

    def begin(self, ticket: int, now: int, timeout_ms: int, once: bool, max_attempts: int) -> bool:
        """Records the start, in the child, right before it calls the handler. Returns False if the
        batch was revoked."""
        numbers, at = self._numbers, ticket * _WIDTH
        numbers[at + _TIMEOUT], numbers[at + _ONCE] = timeout_ms, once
        numbers[at + _MAX_ATTEMPTS] = min(max_attempts, 2**53)
        numbers[at + _BEGAN] = now
        if numbers[at + _REVOKED]:
            numbers[at + _BEGAN] = 0
            return False
        return True

    def finish(self, ticket: int, ended: int) -> bool:
        """Reports a plain completion from the child, without a system call. Returns False if the
        supervisor is not polling the ring buffer."""
        if not self._numbers[_POLLED]:
            return False
        with self._finishing:
            self._numbers[_RING + self._cursor] = ended << _TICKET_BITS | ticket + 1
            self._cursor = (self._cursor + 1) % CAPACITY
        return True

    def set_polled(self, polled: bool) -> None:
        self._numbers[_POLLED] = polled

    @property
    def draining(self) -> bool:
        return bool(self._numbers[_DRAINING])

    def note_drain(self) -> None:
        self._numbers[_DRAINING] = 1

    def finished(self) -> Iterator[tuple[int, int]]:
        """Yields the ticket and end time of each new completion, in the supervisor."""
        numbers = self._numbers
        while number := numbers[_RING + self._cursor]:
            numbers[_RING + self._cursor] = 0
            self._cursor = (self._cursor + 1) % CAPACITY
            ended, ticket = divmod(number, 1 << _TICKET_BITS)
            yield ticket - 1, ended

    def revoke(self, tickets: list[int]) -> list[int]:
        """Revokes batches, and returns the tickets of those that have not started and now never
        will.

        This method and `begin` each write their own flag and then read the other's, so at least one
        of them sees both. The sleep substitutes for a memory barrier, which Python lacks.
        """
        for ticket in tickets:
            self._numbers[ticket * _WIDTH + _REVOKED] = 1
        if tickets:
            time.sleep(_VISIBLE_S)
        return [ticket for ticket in tickets if not self.began(ticket)]

    def began(self, ticket: int) -> int:
        return self._numbers[ticket * _WIDTH + _BEGAN]

    def timeout_ms(self, ticket: int) -> int:
        return self._numbers[ticket * _WIDTH + _TIMEOUT]

    def once(self, ticket: int) -> bool:
        """Returns whether the job must never be started twice."""
        return bool(self._numbers[ticket * _WIDTH + _ONCE])

    def note_memory(self, ticket: int, size: int) -> None:
        """Records the child's memory use. The child calls this before `begin`."""
        self._numbers[ticket * _WIDTH + _MEMORY] = size

    def memory(self, ticket: int) -> int:
        """Returns the child's memory use before the handler started. It is recorded only with a
        memory limit."""
        return self._numbers[ticket * _WIDTH + _MEMORY]

    def note_starved(self, ticket: int) -> None:
        """Records, in the child, that another task occupied the event loop when the handler timed
        out."""
        self._numbers[ticket * _WIDTH + _STARVED] = 1

    def starved(self, ticket: int) -> bool:
        return bool(self._numbers[ticket * _WIDTH + _STARVED])

    def max_attempts(self, ticket: int) -> int:
        return self._numbers[ticket * _WIDTH + _MAX_ATTEMPTS]

    def deadline(self, ticket: int) -> int:
        """Returns the time until which the lease is known to be valid."""
        return self._numbers[ticket * _WIDTH + _DEADLINE]

    def extend(self, ticket: int, deadline: int) -> None:
        self._numbers[ticket * _WIDTH + _DEADLINE] = deadline


def _create() -> int | str:
    if sys.platform == "win32":
        return f"mqlite-{secrets.token_hex(16)}"
    if hasattr(os, "memfd_create"):  # needs no writable directory
        descriptor: int = os.memfd_create("mqlite")
    else:
        with tempfile.TemporaryFile() as file:
            descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, _SIZE)
    return descriptor
