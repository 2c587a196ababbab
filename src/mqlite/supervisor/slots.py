"""Memory that a supervisor shares with one child, with a slot for each batch that the child was sent.

It works while the child is in a long C call, and after it was killed. A slot's number is the batch's ticket.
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
"""When the handler began, on the monotonic clock, which all processes share; 0 before."""
_TIMEOUT: Final = 1
_ONCE: Final = 2
_REVOKED: Final = 3
_DEADLINE: Final = 4
_MAX_ATTEMPTS: Final = 5
_MEMORY: Final = 6
_STARVED: Final = 7
_WIDTH: Final = 8
_RING: Final = _WIDTH * CAPACITY
"""Plain completions, each in one number so that it is seen whole: its time, and its ticket plus 1."""
_TICKET_BITS: Final = 16
_POLLED: Final = _RING + CAPACITY
_DRAINING: Final = _POLLED + 1
_SIZE: Final = 8 * (_DRAINING + 1)
_VISIBLE_S: Final = 0.001


class Slots:
    """`name` is what the child opens it by: a file descriptor to inherit, or on Windows a tag."""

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
        """Nobody will open it any more."""
        if isinstance(self.name, int):
            os.close(self.name)

    @property
    def room(self) -> int:
        return CAPACITY - self._used + len(self._free)

    def take(self, deadline: int) -> int:
        """A ticket. It is the child's until that reports on it."""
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
        """For the child, right before it calls the handler; False if it must not."""
        numbers, at = self._numbers, ticket * _WIDTH
        numbers[at + _TIMEOUT], numbers[at + _ONCE] = timeout_ms, once
        numbers[at + _MAX_ATTEMPTS] = min(max_attempts, 2**53)
        numbers[at + _BEGAN] = now
        if numbers[at + _REVOKED]:
            numbers[at + _BEGAN] = 0
            return False
        return True

    def finish(self, ticket: int, ended: int) -> bool:
        """For the child: report a plain completion without a system call. False if the supervisor is not
        polling for that."""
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
        """For the supervisor: the tickets and times of new completions."""
        numbers = self._numbers
        while number := numbers[_RING + self._cursor]:
            numbers[_RING + self._cursor] = 0
            self._cursor = (self._cursor + 1) % CAPACITY
            ended, ticket = divmod(number, 1 << _TICKET_BITS)
            yield ticket - 1, ended

    def revoke(self, tickets: list[int]) -> list[int]:
        """Those that have not begun, and now never will.

        Each side writes its own number and then reads the other's, so at least one sees both. The pause
        stands in for a memory barrier, which Python lacks."""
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
        """Whether its route forbids starting it again."""
        return bool(self._numbers[ticket * _WIDTH + _ONCE])

    def note_memory(self, ticket: int, size: int) -> None:
        """For the child, before `begin`."""
        self._numbers[ticket * _WIDTH + _MEMORY] = size

    def memory(self, ticket: int) -> int:
        """What the child used before the handler began, if it has a limit."""
        return self._numbers[ticket * _WIDTH + _MEMORY]

    def note_starved(self, ticket: int) -> None:
        """For the child: when the handler timed out, another task occupied the event loop."""
        self._numbers[ticket * _WIDTH + _STARVED] = 1

    def starved(self, ticket: int) -> bool:
        return bool(self._numbers[ticket * _WIDTH + _STARVED])

    def max_attempts(self, ticket: int) -> int:
        return self._numbers[ticket * _WIDTH + _MAX_ATTEMPTS]

    def deadline(self, ticket: int) -> int:
        """Until when the supervisor is sure of the lease."""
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
