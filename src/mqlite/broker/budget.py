"""Keeps the broker's memory bounded, by limiting the requests and responses in progress.

These limits are called the *budget*. They apply separately to three totals:

- The number of *pending* requests, which are those whose handlers have not finished.
- The bytes of those requests' bodies.
- The bytes reserved for responses. They are released when the client has read the response.

The last eighth of each limit is kept for small responses and for settlements. During an overload,
workers can thus still finish their messages, and the backlog can shrink.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeVar

from mqlite.broker.limits import Limits
from mqlite.errors import Canceled, MqliteError, Unavailable
from mqlite.runtime.locks import new_lock

T = TypeVar("T")

# One eighth of the budget is kept free for settlements and small responses.
_HEADROOM_DIVISOR: Final = 8
_RETRY_AFTER_SECONDS: Final = 1
_SMALL_RESPONSE_BYTES: Final = 64 * 1024
_MAX_WAIT_SECONDS: Final = 5.0
_MAX_WAITING_REQUESTS: Final = 256


class BudgetFull(MqliteError):
    """The response does not fit in the budget now. The request leaves no message leased, so it can
    be retried."""


class BudgetShare(NamedTuple):
    """The limits that apply to one kind of request. They are compared with the totals of all kinds.

    For example, with a budget of 80 requests, a send is refused once 70 requests of any kind are
    pending, and a settlement once 80 are.
    """

    max_requests: int
    max_bytes: int


class RequestBudget:
    """Counts pending requests, their bytes, and the bytes of responses.

    Use this object from one event loop only. Other threads may change only `response_bytes`.
    """

    def __init__(self, limits: Limits) -> None:
        self.pending_requests = 0
        self.pending_bytes = 0
        """The total size of the bodies of pending requests."""
        self.response_bytes = 0
        """The bytes reserved for responses that are being built or that clients have not read yet.
        Hold `lock` to change it."""
        self.lock = new_lock()
        self._waiting = 0
        """The number of requests that wait in `retry_when_full`."""
        self._release_count = 0
        """How many large responses (over `_SMALL_RESPONSE_BYTES`) have been released so far. Each
        such release also sets `_release_event`."""
        self._release_event = asyncio.Event()
        self._full_share = BudgetShare(limits.requests, limits.pending_bytes)
        """The limits for settlements and small responses."""
        self._reduced_share = BudgetShare(
            limits.requests - limits.requests // _HEADROOM_DIVISOR,
            limits.pending_bytes - limits.pending_bytes // _HEADROOM_DIVISOR,
        )
        """The lower limits for all other requests and responses."""

    def add_request(self, *, is_settlement: bool) -> BudgetShare:
        """Counts one more request, and returns the share that it may use. Raises Unavailable if
        that share is full."""
        share = self._full_share if is_settlement else self._reduced_share
        if self.pending_requests >= share.max_requests:
            raise overloaded_error("too many requests are pending")
        self.pending_requests += 1
        return share

    def remove_request(self, body_bytes: int) -> None:
        """Stops counting a request and its body."""
        self.pending_requests -= 1
        self.pending_bytes -= body_bytes

    def add_request_bytes(self, size: int, share: BudgetShare) -> None:
        """Counts `size` more bytes of a request. Raises Unavailable if the share is full."""
        if self.pending_bytes + size > share.max_bytes:
            raise overloaded_error("too many bytes of requests are pending")
        self.pending_bytes += size

    def response_limit(self, size: int) -> int:
        """Returns how high `response_bytes` may rise when a response of `size` bytes is added. The
        limit is higher for a small response."""
        share = self._full_share if size <= _SMALL_RESPONSE_BYTES else self._reduced_share
        return share.max_bytes

    async def retry_when_full(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Calls `attempt` and returns its result.

        If `attempt` raises `BudgetFull`, this method waits until a large response is released,
        and then tries again. Raises Unavailable after a timeout, or if too many requests are
        already waiting.
        """
        deadline = asyncio.get_running_loop().time() + _MAX_WAIT_SECONDS
        while True:
            # Read this first, so that a release during the attempt also ends the wait.
            seen_release_count = self._release_count
            try:
                return await attempt()
            except BudgetFull:
                if self._waiting >= _MAX_WAITING_REQUESTS:
                    raise _too_many_responses_error() from None
                if not await self._wait_for_release(seen_release_count, deadline):
                    raise _too_many_responses_error() from None

    async def _wait_for_release(self, seen_release_count: int, deadline: float) -> bool:
        """Waits until `_release_count` changes. Returns False if the deadline passes first. The
        request does not count as pending meanwhile."""
        self.pending_requests -= 1
        self._waiting += 1
        try:
            async with asyncio.timeout_at(deadline):
                while self._release_count == seen_release_count:
                    self._release_event.clear()
                    await self._release_event.wait()
        except TimeoutError:
            return False
        finally:
            self._waiting -= 1
            self.pending_requests += 1
        return asyncio.get_running_loop().time() < deadline

    def notify_response_released(self) -> None:
        """Wakes the requests in `retry_when_full`. Call it after releasing a large response."""
        self._release_count += 1
        self._release_event.set()


class ResponseReservation:
    """The bytes that one response occupies in the budget, from before its messages are read from
    the database until the client has received it. Thread-safe."""

    __slots__ = ("_budget", "_is_released", "_reserved_bytes")

    def __init__(self, budget: RequestBudget) -> None:
        self._budget = budget
        self._reserved_bytes = 0
        """This response's part of the budget's `response_bytes`."""
        self._is_released = False

    def reserve_for_bodies(self, body_bytes: int) -> None:
        """Grows the reservation to cover `body_bytes` more of message bodies. Raises `BudgetFull`,
        or Canceled after `release`.

        While the response is built, each body is in memory twice: raw, and as base64, which is 4/3
        as large. So a body needs 7/3 of its size.
        """
        try:
            self.resize(self._reserved_bytes + body_bytes * 7 // 3)
        except Unavailable:
            raise BudgetFull from None

    def resize(self, size: int) -> None:
        """Changes the reservation to `size` bytes.

        If the growth does not fit in the budget, gives up the bytes reserved so far and raises
        Unavailable. While no other response holds any bytes, every size fits. Raises Canceled after
        `release`.
        """
        budget = self._budget
        with budget.lock:
            if self._is_released:
                raise Canceled("the client disconnected")
            other_bytes = budget.response_bytes - self._reserved_bytes
            is_growing = size > self._reserved_bytes
            if is_growing and other_bytes > 0 and other_bytes + size > budget.response_limit(size):
                budget.response_bytes = other_bytes
                self._reserved_bytes = 0
                raise _too_many_responses_error()
            budget.response_bytes = other_bytes + size
            self._reserved_bytes = size

    def release(self) -> None:
        """Releases the reservation once the response is delivered or lost. Must be called on the
        event loop."""
        with self._budget.lock:
            released_bytes = self._reserved_bytes
            self._budget.response_bytes -= released_bytes
            self._reserved_bytes = 0
            self._is_released = True
        if released_bytes > _SMALL_RESPONSE_BYTES:
            self._budget.notify_response_released()


def _too_many_responses_error() -> Unavailable:
    return overloaded_error("too many responses are waiting for clients to read them")


def overloaded_error(message: str) -> Unavailable:
    return Unavailable(message, reason="overloaded", retry_after=_RETRY_AFTER_SECONDS)
