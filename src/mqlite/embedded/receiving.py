"""Receives of a queue in this process: they wait for messages, and what a receiver has claimed and
never gets to see is undone."""

from __future__ import annotations

import _thread
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from mqlite.engine.content import Room
from mqlite.engine.messages import batching, receive, undo_claims
from mqlite.engine.sizes import size_of
from mqlite.engine.steps import Operation
from mqlite.requests.receiving import RECEIVE_AND_DELETE, Receive
from mqlite.runtime.interrupts import UNDOING_S, detach, taken
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.futures import Waiter
from mqlite.stores.store import Store
from mqlite.stores.waiters import Place
from mqlite.types.limits import MAX_BATCH, MAX_WAIT_MS

if TYPE_CHECKING:
    from mqlite.engine.messages.receive import ClaimedMessages, Taker

T = TypeVar("T")

_FEW: Final = 16
"""So many messages may be claimed on an event loop's thread."""


class Waits:
    """The long polls of one handle, which can be ended without closing the queue: by their events.
    Whoever waits looks at `ended` then. Those of tasks are ended on the thread of their loop."""

    def __init__(self) -> None:
        self.ended = False
        self._events: set[threading.Event | asyncio.Event] = set()

    def end(self) -> None:
        """End those under way, and every one that begins from here on."""
        self.ended = True
        for event in self._events.copy():
            event.set()

    def add(self, event: threading.Event | asyncio.Event) -> None:
        """Somebody waits for the event. Look at `ended` after this."""
        self._events.add(event)

    def discard(self, event: threading.Event | asyncio.Event) -> None:
        """Nobody does any more."""
        self._events.discard(event)

    @contextmanager
    def waiting(self, event: threading.Event | asyncio.Event) -> Generator[None]:
        """For as long as somebody waits for the event."""
        self.add(event)
        try:
            yield
        finally:
            self.discard(event)


class Receiving:
    """Claims messages of one store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._clock = store.clock
        self._drained: dict[str, int] = {}
        """The name and id of the queue that the last long poll left empty."""

    def _claim(
        self,
        request: Receive,
        room: Room | None = None,
        *,
        remote: bool = False,
        taker: Taker | None = None,
    ) -> Operation[ClaimedMessages]:
        limit = min(max(request.max_messages, 1), MAX_BATCH)
        last = request.max_last_deliveries
        deletes = request.receive_mode == RECEIVE_AND_DELETE
        plain = not (deletes or request.receive_attempt_id or request.worker or last is not None)
        if self.store.merges and limit == 1 and plain:
            return batching.claim_one(request.queue, remote=remote, taker=taker)
        claim = receive.claim(
            request.queue,
            limit,
            mode="receive_and_delete" if deletes else "peek_lock",
            attempt_id=request.receive_attempt_id,
            room=room,
            remote=remote,
            taker=taker,
            worker=request.worker,
            max_last=None if last is None else max(last, 0),
            served_queues=request.served_queues,
            strict_order=request.strict_order,
        )
        claim.brief = limit <= _FEW
        claim.claims_from = request.queue
        return claim

    def receive(self, request: Receive, waits: Waits, hand: Callable[[ClaimedMessages], T]) -> T:
        """Claim, waiting for the first message until `waits` end, and `hand` the messages over.
        When that is interrupted, at whatever point, what was claimed is given back with the
        delivery uncounted. Raises Closed."""
        self.store.start()
        claim = _Held(self)
        operation = self._claim(request, taker=claim.note)
        try:
            end = self._end(min(request.wait_time_ms, MAX_WAIT_MS))
            drained = self._drained.pop(request.queue, 0) if end else 0
            if drained:  # a claim before taking a place among the waiters would find nothing
                claimed = receive.ClaimedMessages(queue_id=drained)
            else:
                claimed = self.store.run(operation, abandoned=claim.give_back)
            while drained or (end and self._left(claimed, end) > 0 and not waits.ended):
                drained = 0
                claim.place = place = Place(self.store.waiters, self._clock, claimed.queue_id)
                self.store.waiters.enter(place)
                waits.add(place.event)
                claimed = self.store.run(operation, abandoned=claim.give_back)
                while (left := self._left(claimed, end)) > 0 and claimed.queue_id == place.queue_id:
                    if waits.ended:
                        break
                    place.wait(self._clock.now() + left)
                    claimed = self.store.run(operation, abandoned=claim.give_back)
                waits.discard(place.event)
                self.store.waiters.leave(place)
                if not claimed.more:
                    self._drained = {request.queue: claimed.queue_id}
            return hand(with_due_times(request, claimed))
        except BaseException:
            if claim.place is not None or claim.claimed:
                _thread.start_new_thread(detach, (claim.undo,))
                taken(claim.undone, UNDOING_S)
            if claim.place is not None:
                waits.discard(claim.place.event)
            raise

    async def receive_async(
        self, request: Receive, waits: Waits, room: Room | None = None, *, remote: bool = False
    ) -> ClaimedMessages:
        """`receive` for a task; its cancellation is an interruption. `waits` are ended on its
        event loop; for `room` and `remote` see `claim`."""
        wait_ms = min(request.wait_time_ms, MAX_WAIT_MS)
        operation = self._claim(request, room, remote=remote)
        claimed = await self.claim_async(operation, wait_ms, waits)
        if room is not None and operation.merge is not None and claimed:
            try:  # not before: what is claimed together is not known to be whose
                room(size_of(claimed[0]))
            except BaseException:
                self.give_back(claimed)
                raise
        return with_due_times(request, claimed)

    def submit(self, request: Receive, room: Room | None, waiter: Waiter, alone: bool) -> None:
        """Claim what is there for a remote receiver who needs no task to wait for that."""
        self.store.submit(self._claim(request, room, remote=True), waiter, alone=alone)

    async def claim_async(
        self, operation: Operation[ClaimedMessages], wait_ms: int, waits: Waits
    ) -> ClaimedMessages:
        """What an operation claims, waiting for the first message."""
        run = partial(self.store.run_async, operation, abandoned=self.give_back)
        end = self._end(wait_ms)
        claimed = await run()
        while end and self._left(claimed, end) > 0 and not waits.ended:
            with (
                self.store.waiters.join_async(claimed.queue_id) as place,
                waits.waiting(place.event),
            ):
                claimed = await run()
                while (left := self._left(claimed, end)) > 0:
                    if waits.ended or claimed.queue_id != place.queue_id:
                        break
                    await place.wait(self._clock.now() + left)
                    claimed = await run()
        return claimed

    def give_back(self, claimed: ClaimedMessages) -> None:
        """Undo a committed claim whose messages nobody gets to see; also while closing. Called
        once for a claim, on any thread."""
        undoing = undo_claims.undo(claimed)
        if undoing is not None:
            self.store.post(undoing)

    def _end(self, wait_ms: int) -> int:
        """Until when to wait for a message, in milliseconds of `Clock.elapsed`; 0 for not at all."""
        return self._clock.elapsed() + wait_ms if wait_ms > 0 else 0

    def _left(self, claimed: ClaimedMessages, end: int) -> int:
        """For how long to wait on, in milliseconds; not at all if there is an answer."""
        return 0 if claimed or claimed.replayed else end - self._clock.elapsed()


def with_due_times(request: Receive, claimed: ClaimedMessages) -> ClaimedMessages:
    """Set `visible_at_ms` if the request asks for it. It stays 0 for a redriven message."""
    if request.report_due:
        for message in claimed:
            if due := claimed.visible_at.get(message.seq_number):
                message.visible_at_ms = max(due, message.enqueued_at_ms)
    return claimed


class _Held:
    """What a receiver has in hand: what its operation has claimed, also before it hears of it,
    and its place among those who wait. (It does not know the operation, which knows of it: the
    messages are to be freed with the last who refers to them.)"""

    __slots__ = ("_receiving", "_thread", "_undoing", "claimed", "place", "undone")

    def __init__(self, receiving: Receiving) -> None:
        self.claimed: ClaimedMessages | None = None
        self.place: Place | None = None
        self.undone = threading.Lock()
        self.undone.acquire()
        self._thread = threading.get_ident()
        self._undoing = [receiving.give_back]
        self._receiving = receiving

    def note(self, claimed: ClaimedMessages) -> None:
        """This was claimed, and is about to be committed."""
        self.claimed = claimed

    def give_back(self, claimed: ClaimedMessages) -> None:
        """Nobody takes these messages. Once: who is interrupted may say so twice."""
        # The receiver's own thread leaves it to `undo`: it may be interrupted again after the pop.
        if claimed and threading.get_ident() != self._thread:
            with suppress(IndexError):
                self._undoing.pop()(claimed)

    def undo(self) -> None:
        """Let go of everything."""
        try:
            if self.place is not None:
                self._receiving.store.waiters.leave(self.place, failed=True)
            if self.claimed is not None:
                self.give_back(self.claimed)
        finally:
            self.undone.release()
