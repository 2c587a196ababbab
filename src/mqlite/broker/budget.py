"""How much may be pending at once, so that memory stays bounded under any load."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeVar

from mqlite.broker.limits import Limits
from mqlite.errors import Canceled, MqliteError, Unavailable

T = TypeVar("T")

_RESERVE: Final = 8  # one part in this many is kept for settlements, and for small answers
_RETRY_AFTER_SECONDS: Final = 1
_SMALL: Final = 64 * 1024
_PATIENCE_SECONDS: Final = 5.0
_MOST_WAITING: Final = 256


class NoRoom(MqliteError):
    """The answer would be too much at present. Nothing was read or claimed for it, and nothing is
    wrong with the database."""


class Share(NamedTuple):
    """The part of the budget a kind of request may fill."""

    requests: int
    bytes: int


class RequestBudget:
    """Counts what is pending. Belongs to one event loop, but for `answers`.

    Sends and receives leave a reserve, so that under overload what is held can still be
    settled, which is what ends the overload.
    """

    __slots__ = (
        "_common",
        "_departed",
        "_departing",
        "_waiting",
        "_whole",
        "answers",
        "bytes",
        "lock",
        "requests",
    )

    def __init__(self, limits: Limits) -> None:
        self.requests = 0
        self.bytes = 0
        self.answers = 0
        """Bytes of the answers that are made, or that their clients have not taken yet; changed
        with the `lock` held."""
        self.lock = threading.Lock()
        self._waiting = 0
        self._departed = 0
        self._departing = asyncio.Event()
        self._whole = Share(limits.requests, limits.pending_bytes)
        self._common = Share(
            limits.requests - limits.requests // _RESERVE,
            limits.pending_bytes - limits.pending_bytes // _RESERVE,
        )

    def enter(self, *, settles: bool) -> Share:
        """Count one more request in. Raises Unavailable when there is no room."""
        share = self._whole if settles else self._common
        if self.requests >= share.requests:
            raise overloaded("too many requests are pending")
        self.requests += 1
        return share

    def leave(self, held: int) -> None:
        self.requests -= 1
        self.bytes -= held

    def hold(self, size: int, share: Share) -> None:
        """Count `size` more bytes. Raises Unavailable when there is no room."""
        if self.bytes + size > share.bytes:
            raise overloaded("too many bytes of requests are pending")
        self.bytes += size

    def room_for(self, size: int) -> int:
        """The bytes of answers beyond which one of this size is refused."""
        return (self._whole if size <= _SMALL else self._common).bytes

    async def answer(self, make: Callable[[], Awaitable[T]]) -> T:
        """What `make` answers. Where it finds NoRoom it is called again when another answer has
        departed, for a bounded time; then Unavailable is raised."""
        give_up = asyncio.get_running_loop().time() + _PATIENCE_SECONDS
        while True:
            departed = self._departed
            try:
                return await make()
            except NoRoom:
                if self._waiting >= _MOST_WAITING or not await self._departure(departed, give_up):
                    raise _too_many_answers() from None

    async def _departure(self, departed: int, give_up: float) -> bool:
        """Whether a large answer departs in time, or has done since there were `departed`. Who
        waits for that is not pending work."""
        self.requests -= 1
        self._waiting += 1
        try:
            async with asyncio.timeout_at(give_up):
                while self._departed == departed:
                    self._departing.clear()
                    await self._departing.wait()
        except TimeoutError:
            return False
        finally:
            self._waiting -= 1
            self.requests += 1
        return asyncio.get_running_loop().time() < give_up

    def answer_departed(self) -> None:
        self._departed += 1
        self._departing.set()


class Reservation:
    """What one answer takes of the budget, from before its bodies are read until its client has
    it. Safe to share between threads."""

    __slots__ = ("_budget", "_held", "_left")

    def __init__(self, budget: RequestBudget) -> None:
        self._budget = budget
        self._held = 0
        self._left = False

    def reserve(self, bodies: int) -> None:
        """Make room for so many more bytes of bodies. They are there as they are and as text in
        the moment when the answer is made. Raises NoRoom, and Canceled after `leave`."""
        try:
            self.hold(self._held + bodies * 7 // 3)
        except Unavailable:
            raise NoRoom from None

    def hold(self, size: int) -> None:
        """Take `size` bytes, in place of what was taken before. Raises Unavailable, and takes
        nothing, where that is more and would be too much, unless no other answer is pending;
        Canceled after `leave`."""
        budget = self._budget
        with budget.lock:
            if self._left:
                raise Canceled("the client disconnected")
            others = budget.answers - self._held
            if size > self._held and others and others + size > budget.room_for(size):
                budget.answers, self._held = others, 0
                raise _too_many_answers()
            budget.answers = others + size
            self._held = size

    def leave(self) -> None:
        """The client has the answer, or never will. Called on the event loop."""
        with self._budget.lock:
            self._budget.answers -= self._held
            held, self._held = self._held, 0
            self._left = True
        if held > _SMALL:
            self._budget.answer_departed()


def _too_many_answers() -> Unavailable:
    return overloaded("too many responses are waiting for clients to read them")


def overloaded(message: str) -> Unavailable:
    return Unavailable(message, reason="overloaded", retry_after=_RETRY_AFTER_SECONDS)
