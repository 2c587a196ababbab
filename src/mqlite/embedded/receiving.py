"""Receives messages from a queue in this process.

A receive can wait for messages (a long poll). If the caller is interrupted before it gets the
claimed messages, the claim is undone.
"""

from __future__ import annotations

import _thread
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from mqlite.engine.content import ReserveMemory
from mqlite.engine.messages import batching, receive, undo_claims
from mqlite.engine.sizes import size_of
from mqlite.engine.steps import Operation
from mqlite.requests.receiving import RECEIVE_AND_DELETE, Receive
from mqlite.runtime.interrupts import UNDOING_S, detach, taken
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.futures import Waiter
from mqlite.stores.store import Store
from mqlite.stores.waiters import ThreadWaiter
from mqlite.types.limits import MAX_BATCH, MAX_WAIT_MS

if TYPE_CHECKING:
    from mqlite.engine.messages.claimed import ClaimedMessages
    from mqlite.engine.messages.receive import ClaimCallback

T = TypeVar("T")

_MAX_BRIEF_CLAIM: Final = 16
"""A claim of up to this many messages is brief enough to run on an event loop's thread."""


class Waits:
    """The long polls of one handle, which `end` can stop without closing the queue.

    Each poll registers the event that it waits on, and checks `ended` when it wakes. If there are
    asyncio events, call `end` on their loop's thread.
    """

    def __init__(self) -> None:
        self.ended = False
        self._events: set[threading.Event | asyncio.Event] = set()

    def end(self) -> None:
        """Ends all current and future long polls."""
        self.ended = True
        for event in self._events.copy():
            event.set()

    def add(self, event: threading.Event | asyncio.Event) -> None:
        """Registers a poll's event. Check `ended` afterwards, in case `end` has already run."""
        self._events.add(event)

    def discard(self, event: threading.Event | asyncio.Event) -> None:
        """Unregisters a poll's event."""
        self._events.discard(event)

    @contextmanager
    def waiting(self, event: threading.Event | asyncio.Event) -> Generator[None]:
        """Registers a poll's event for the duration of a `with` block."""
        self.add(event)
        try:
            yield
        finally:
            self.discard(event)


class Receiving:
    """Claims messages from one store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._clock = store.clock
        self._drained: dict[str, int] = {}
        """The name and id of the queue that the last long poll left empty."""

    def _claim(
        self,
        request: Receive,
        reserve: ReserveMemory | None = None,
        *,
        remote: bool = False,
        on_claimed: ClaimCallback | None = None,
    ) -> Operation[ClaimedMessages]:
        limit = min(max(request.max_messages, 1), MAX_BATCH)
        last = request.max_last_deliveries
        deletes = request.receive_mode == RECEIVE_AND_DELETE
        plain = not (deletes or request.receive_attempt_id or request.worker or last is not None)
        if self.store.merges and limit == 1 and plain:
            return batching.claim_one(request.queue, remote=remote, on_claimed=on_claimed)
        claim = receive.claim(
            request.queue,
            limit,
            mode="receive_and_delete" if deletes else "peek_lock",
            attempt_id=request.receive_attempt_id,
            reserve=reserve,
            remote=remote,
            on_claimed=on_claimed,
            worker=request.worker,
            max_last=None if last is None else max(last, 0),
            served_queues=request.served_queues,
            strict_order=request.strict_order,
        )
        claim.brief = limit <= _MAX_BRIEF_CLAIM
        claim.claims_from = request.queue
        return claim

    def receive(self, request: Receive, waits: Waits, deliver: Callable[[ClaimedMessages], T]) -> T:
        """Claims messages and returns the result of passing them to `deliver`. Waits for the first
        message until the request's time is up or `waits` is ended. Raises Closed.

        If the call is interrupted at any point, the claim is undone and does not count as a
        delivery.
        """
        self.store.start()
        claim = _ReceiveCleanup(self)
        operation = self._claim(request, on_claimed=claim.note)
        try:
            end = self._deadline(min(request.wait_time_ms, MAX_WAIT_MS))
            drained = self._drained.pop(request.queue, 0) if end else 0
            # The queue was empty last time, so skip the first claim and register as a waiter right
            # away.
            if drained:
                claimed = receive.ClaimedMessages(queue_id=drained)
            else:
                claimed = self.store.run(operation, abandoned=claim.give_back)
            while drained or (end and self._remaining_ms(claimed, end) > 0 and not waits.ended):
                drained = 0
                claim.place = place = ThreadWaiter(
                    self.store.waiters, self._clock, claimed.queue_id
                )
                self.store.waiters.enter(place)
                waits.add(place.event)
                claimed = self.store.run(operation, abandoned=claim.give_back)
                while (
                    left := self._remaining_ms(claimed, end)
                ) > 0 and claimed.queue_id == place.queue_id:
                    if waits.ended:
                        break
                    place.wait(self._clock.now() + left)
                    claimed = self.store.run(operation, abandoned=claim.give_back)
                waits.discard(place.event)
                self.store.waiters.leave(place)
                if not claimed.more:
                    self._drained = {request.queue: claimed.queue_id}
            return deliver(with_due_times(request, claimed))
        except BaseException:
            if claim.place is not None or claim.claimed:
                _thread.start_new_thread(detach, (claim.undo,))
                taken(claim.undone, UNDOING_S)
            if claim.place is not None:
                waits.discard(claim.place.event)
            raise

    async def receive_async(
        self,
        request: Receive,
        waits: Waits,
        reserve: ReserveMemory | None = None,
        *,
        remote: bool = False,
    ) -> ClaimedMessages:
        """The async version of `receive`. Canceling the task undoes the claim. `reserve` and
        `remote` are described in the dispatcher's `CallContext`."""
        wait_ms = min(request.wait_time_ms, MAX_WAIT_MS)
        operation = self._claim(request, reserve, remote=remote)
        claimed = await self.claim_async(operation, wait_ms, waits)
        if reserve is not None and operation.merge is not None and claimed:
            # A batched claim does not know which caller gets which message, so memory is reserved
            # only afterwards.
            try:
                reserve(size_of(claimed[0]))
            except BaseException:
                self.give_back(claimed)
                raise
        return with_due_times(request, claimed)

    def submit(
        self, request: Receive, reserve: ReserveMemory | None, waiter: Waiter, alone: bool
    ) -> None:
        """Starts a claim for a remote receiver without an asyncio task. It does not wait for
        messages."""
        self.store.submit(self._claim(request, reserve, remote=True), waiter, alone=alone)

    async def claim_async(
        self, operation: Operation[ClaimedMessages], wait_ms: int, waits: Waits
    ) -> ClaimedMessages:
        """Runs a claim operation, and repeats it at each wake-up until it finds messages or
        `wait_ms` have passed."""
        run = partial(self.store.run_async, operation, abandoned=self.give_back)
        end = self._deadline(wait_ms)
        claimed = await run()
        while end and self._remaining_ms(claimed, end) > 0 and not waits.ended:
            with (
                self.store.waiters.join_async(claimed.queue_id) as place,
                waits.waiting(place.event),
            ):
                claimed = await run()
                while (left := self._remaining_ms(claimed, end)) > 0:
                    if waits.ended or claimed.queue_id != place.queue_id:
                        break
                    await place.wait(self._clock.now() + left)
                    claimed = await run()
        return claimed

    def give_back(self, claimed: ClaimedMessages) -> None:
        """Undoes a committed claim whose messages will not reach the receiver. Call it once per
        claim, from any thread. It also works while the queue is closing."""
        undoing = undo_claims.undo(claimed)
        if undoing is not None:
            self.store.post(undoing)

    def _deadline(self, wait_ms: int) -> int:
        """Returns the deadline of a wait in milliseconds of `Clock.elapsed`, or 0 for no wait."""
        return self._clock.elapsed() + wait_ms if wait_ms > 0 else 0

    def _remaining_ms(self, claimed: ClaimedMessages, end: int) -> int:
        """Returns how many more milliseconds to wait, or 0 if the claim has a result."""
        return 0 if claimed or claimed.replayed else end - self._clock.elapsed()


def with_due_times(request: Receive, claimed: ClaimedMessages) -> ClaimedMessages:
    """Sets each message's `visible_at_ms` if the request has `report_due`. It stays 0 for a
    redriven message."""
    if request.report_due:
        for message in claimed:
            if due := claimed.visible_at.get(message.seq_number):
                message.visible_at_ms = max(due, message.enqueued_at_ms)
    return claimed


class _ReceiveCleanup:
    """What an interrupted receive must release: its claimed messages, and its place among the
    waiters.

    The operation refers to this object, but not the reverse. A reference cycle would keep the
    messages in memory until the next garbage collection.
    """

    __slots__ = ("_receiving", "_thread", "_undoing", "claimed", "place", "undone")

    def __init__(self, receiving: Receiving) -> None:
        self.claimed: ClaimedMessages | None = None
        self.place: ThreadWaiter | None = None
        self.undone = threading.Lock()
        self.undone.acquire()
        self._thread = threading.get_ident()
        self._undoing = [receiving.give_back]
        self._receiving = receiving

    def note(self, claimed: ClaimedMessages) -> None:
        """Records a claim just before its commit, so that it can be undone even if the receiver
        never gets the result."""
        self.claimed = claimed

    def give_back(self, claimed: ClaimedMessages) -> None:
        """Undoes the claim, at most once. After an interrupt, both the store and `undo` may call
        this."""
        # The receiver's own thread leaves this to `undo`, because a second interrupt could come
        # right after the `pop`.
        if claimed and threading.get_ident() != self._thread:
            with suppress(IndexError):
                self._undoing.pop()(claimed)

    def undo(self) -> None:
        """Leaves the waiters and undoes the claim. Runs on another thread, which interrupts cannot
        reach."""
        try:
            if self.place is not None:
                self._receiving.store.waiters.leave(self.place, failed=True)
            if self.claimed is not None:
                self.give_back(self.claimed)
        finally:
            self.undone.release()
