"""Receives messages from a database that this process has opened.

To *claim* messages is to lease them to a receiver. To *give back* a claim is to undo it, because
its messages will not reach the receiver, for example after Ctrl-C. A *long poll* is a receive that
waits: it adds a *registration* to `store.waiters`, which a commit of new messages wakes.

Several methods share two parameters. `reserve` charges a response's size to the broker's memory
budget. `remote` means that the receiver is an HTTP client, whose leases outlive this process.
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
from mqlite.runtime.interrupts import CLEANUP_TIMEOUT_S, run_in_new_thread, try_acquire
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.stores.store import Store
from mqlite.stores.tickets import ResultSink
from mqlite.stores.waiters import ThreadWaiter
from mqlite.types.limits import MAX_RECEIVE_BATCH, MAX_WAIT_MS

if TYPE_CHECKING:
    from mqlite.engine.messages.claimed import ClaimedMessages
    from mqlite.engine.messages.receive import ClaimCallback

T = TypeVar("T")

_MAX_BRIEF_CLAIM: Final = 16
"""A claim of up to this many messages is brief enough to run on an event loop's thread."""


class LongPollStopper:
    """The long polls of one handle, which `stop_all` can stop without closing the database.

    Each poll registers the event that it waits on, and checks `is_stopped` when it wakes. If there are
    asyncio events, call `stop_all` on their loop's thread.
    """

    def __init__(self) -> None:
        self.is_stopped = False
        self._events: set[threading.Event | asyncio.Event] = set()

    def stop_all(self) -> None:
        """Ends all current and future long polls."""
        self.is_stopped = True
        for event in self._events.copy():
            event.set()

    def add(self, event: threading.Event | asyncio.Event) -> None:
        """Registers a poll's event. Check `is_stopped` afterwards, in case `stop_all` has already run."""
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


class MessageClaimer:
    """Claims messages from one store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._clock = store.clock
        self._last_drained: dict[str, int] = {}
        """At most one entry: the name and id of the queue that the last long poll left empty."""

    def _claim_operation(
        self,
        request: Receive,
        reserve: ReserveMemory | None = None,
        *,
        remote: bool = False,
        on_claimed: ClaimCallback | None = None,
    ) -> Operation[ClaimedMessages]:
        limit = min(max(request.max_messages, 1), MAX_RECEIVE_BATCH)
        max_last_deliveries = request.max_last_deliveries
        deletes = request.receive_mode == RECEIVE_AND_DELETE
        can_batch = not (
            deletes
            or request.receive_attempt_id
            or request.worker
            or max_last_deliveries is not None
        )
        # A store that `merges_operations` can batch concurrent claims of one message each.
        if self.store.merges_operations and limit == 1 and can_batch:
            return batching.mergeable_claim_one(request.queue, remote=remote, on_claimed=on_claimed)
        claim = receive.claim(
            request.queue,
            limit,
            mode="receive_and_delete" if deletes else "peek_lock",
            attempt_id=request.receive_attempt_id,
            reserve_memory=reserve,
            remote=remote,
            on_claimed=on_claimed,
            for_worker=request.worker,
            max_last_deliveries=None
            if max_last_deliveries is None
            else max(max_last_deliveries, 0),
            served_queues=request.served_queues,
            strict_order=request.strict_order,
        )
        claim.is_quick = limit <= _MAX_BRIEF_CLAIM
        claim.claim_queue_name = request.queue
        return claim

    def receive(
        self, request: Receive, waits: LongPollStopper, deliver: Callable[[ClaimedMessages], T]
    ) -> T:
        """Claims messages and returns the result of passing them to `deliver`. Waits for the first
        message until the request's time is up or `waits` is ended. Raises Closed.

        If the call is interrupted at any point, the claim is given back and does not count as a
        delivery.
        """
        self.store.start()
        cleanup = _ReceiveCleanup(self)
        operation = self._claim_operation(request, on_claimed=cleanup.record_claim)
        try:
            deadline = self._deadline(min(request.wait_time_ms, MAX_WAIT_MS))
            # A long poll normally claims once before it registers. If the previous long poll left
            # this queue empty, that claim would probably find nothing, so it is skipped.
            drained_queue_id = self._last_drained.pop(request.queue, 0) if deadline else 0
            if drained_queue_id:
                claimed = receive.ClaimedMessages(queue_id=drained_queue_id)
            else:
                # If this thread is interrupted, the store passes the result to `on_abandoned`.
                claimed = self.store.run(operation, on_abandoned=cleanup.give_back)
            # Each round of this loop registers under the queue's id. A second round is needed only
            # if the queue is deleted and created again, which changes its id. After a skipped
            # claim, one round runs even if no time is left, so that there is at least one claim.
            while drained_queue_id or (
                deadline and self._remaining_ms(claimed, deadline) > 0 and not waits.is_stopped
            ):
                drained_queue_id = 0
                cleanup.registration = registration = ThreadWaiter(
                    self.store.waiters, self._clock, claimed.queue_id
                )
                self.store.waiters.add_receiver(registration)
                waits.add(registration.event)
                # Claim again after registering, so that a message sent in between is not missed.
                claimed = self.store.run(operation, on_abandoned=cleanup.give_back)
                # Wait and claim in turn.
                while (
                    remaining_ms := self._remaining_ms(claimed, deadline)
                ) > 0 and claimed.queue_id == registration.queue_id:
                    if waits.is_stopped:
                        break
                    registration.wait(self._clock.now() + remaining_ms)
                    claimed = self.store.run(operation, on_abandoned=cleanup.give_back)
                waits.discard(registration.event)
                self.store.waiters.unregister(registration)
                if not claimed.has_more:  # The queue has no further claimable messages.
                    self._last_drained = {request.queue: claimed.queue_id}
            return deliver(set_visible_times(request, claimed))
        except BaseException:
            if cleanup.registration is not None or cleanup.claimed:
                # `run_in_new_thread` runs the cleanup in another thread, where a second interrupt cannot stop
                # it. Wait for that thread for at most `CLEANUP_TIMEOUT_S` seconds.
                _thread.start_new_thread(run_in_new_thread, (cleanup.undo,))
                try_acquire(cleanup.undone, CLEANUP_TIMEOUT_S)
            if cleanup.registration is not None:
                waits.discard(cleanup.registration.event)
            raise

    async def receive_async(
        self,
        request: Receive,
        waits: LongPollStopper,
        reserve: ReserveMemory | None = None,
        *,
        remote: bool = False,
    ) -> ClaimedMessages:
        """The async version of `receive`. Canceling the task gives the claim back."""
        wait_ms = min(request.wait_time_ms, MAX_WAIT_MS)
        operation = self._claim_operation(request, reserve, remote=remote)
        claimed = await self.claim_async(operation, wait_ms, waits)
        if reserve is not None and operation.merge_spec is not None and claimed:
            # `merge_spec` lets the store batch this claim with others. A batch does not know which
            # caller gets which message, so it could not reserve this caller's memory. Do that now.
            try:
                reserve(size_of(claimed[0]))
            except BaseException:
                self.undo_claim(claimed)
                raise
        return set_visible_times(request, claimed)

    def submit_claim(
        self, request: Receive, reserve: ReserveMemory | None, waiter: ResultSink, alone: bool
    ) -> None:
        """Starts a claim for a remote receiver without an asyncio task, and passes the result to
        `waiter`, which resembles a future. The claim does not wait for messages. `alone` means that
        the caller expects no other request in this iteration of the event loop."""
        self.store.submit(
            self._claim_operation(request, reserve, remote=True), waiter, is_only_request=alone
        )

    async def claim_async(
        self, operation: Operation[ClaimedMessages], wait_ms: int, waits: LongPollStopper
    ) -> ClaimedMessages:
        """Runs a claim operation, and repeats it at each wake-up until it finds messages or
        `wait_ms` have passed."""
        run = partial(self.store.run_async, operation, on_abandoned=self.undo_claim)
        deadline = self._deadline(wait_ms)
        claimed = await run()
        # The two loops work as in `receive`: register, claim again, then wait and claim in turn.
        while deadline and self._remaining_ms(claimed, deadline) > 0 and not waits.is_stopped:
            with (
                self.store.waiters.register_task(claimed.queue_id) as registration,
                waits.waiting(registration.event),
            ):
                claimed = await run()
                while (remaining_ms := self._remaining_ms(claimed, deadline)) > 0:
                    if waits.is_stopped or claimed.queue_id != registration.queue_id:
                        break
                    await registration.wait(self._clock.now() + remaining_ms)
                    claimed = await run()
        return claimed

    def undo_claim(self, claimed: ClaimedMessages) -> None:
        """Undoes a committed claim whose messages will not reach the receiver. Call it once per
        claim, from any thread. It also works while the database is closing."""
        undo_operation = undo_claims.make_undo_operation(claimed)
        if undo_operation is not None:
            self.store.submit_cleanup(undo_operation)

    def _deadline(self, wait_ms: int) -> int:
        """Returns the deadline of a wait in milliseconds of `Clock.elapsed`, or 0 for no wait."""
        return self._clock.elapsed() + wait_ms if wait_ms > 0 else 0

    def _remaining_ms(self, claimed: ClaimedMessages, deadline: int) -> int:
        """Returns how many more milliseconds to wait. That is 0 if the claim has messages, or if it
        replayed the result of an earlier attempt of the same receive."""
        return 0 if claimed or claimed.replayed else deadline - self._clock.elapsed()


def set_visible_times(request: Receive, claimed: ClaimedMessages) -> ClaimedMessages:
    """Sets each message's `visible_at_ms` to the time when it became claimable, if the request has
    `report_due`. The value stays 0 for a message that was redriven from the dead letters."""
    if request.report_due:
        for message in claimed:
            if due := claimed.visible_at_by_seq.get(message.seq_number):
                message.visible_at_ms = max(due, message.enqueued_at_ms)
    return claimed


class _ReceiveCleanup:
    """What an interrupted receive must release: its claimed messages, and its registration.

    The claim's operation refers to this object, so this object must not refer to the operation.
    Such a cycle would keep the messages in memory until the next garbage collection.
    """

    __slots__ = (
        "_give_back_once",
        "_receiver_thread",
        "_receiving",
        "claimed",
        "registration",
        "undone",
    )

    def __init__(self, receiving: MessageClaimer) -> None:
        self.claimed: ClaimedMessages | None = None
        self.registration: ThreadWaiter | None = None
        self.undone = new_lock()
        """Held until `undo` has finished. It serves as an event that is safe to interrupt."""
        self.undone.acquire()
        self._receiver_thread = threading.get_ident()
        self._give_back_once = [receiving.undo_claim]
        """A list of one function. `pop` is atomic, so only one thread can get the function."""
        self._receiving = receiving

    def record_claim(self, claimed: ClaimedMessages) -> None:
        """Records a claim just before its commit, so that it can be given back even if the receiver
        never gets the result."""
        self.claimed = claimed

    def give_back(self, claimed: ClaimedMessages) -> None:
        """Gives the claim back, at most once. After an interrupt, both the store and `undo` might
        call this."""
        # On the receiver's own thread, do nothing and leave the work to `undo`. A second interrupt
        # could arrive there between the `pop` and the call, and the claim would stay leased.
        if claimed and threading.get_ident() != self._receiver_thread:
            with suppress(IndexError):
                self._give_back_once.pop()(claimed)

    def undo(self) -> None:
        """Removes the registration from `store.waiters`, and gives the claim back. Runs in a thread
        of its own, where interrupts cannot reach it."""
        try:
            if self.registration is not None:
                self._receiving.store.waiters.unregister(self.registration, failed=True)
            if self.claimed is not None:
                self.give_back(self.claimed)
        finally:
            self.undone.release()
