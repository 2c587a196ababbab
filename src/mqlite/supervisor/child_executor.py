"""Adapts the classes that run handlers for use in a child process of a worker.

Normally one process receives messages and runs their handlers. In a child, another process (the
supervisor) holds the leases. So these subclasses read the state of a lease from shared memory, and
tell the supervisor what a handler does with its message.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, ParamSpec, TypeVar

from mqlite.api.messages import BaseMessage
from mqlite.clock import Clock, SystemClock
from mqlite.errors import Unavailable
from mqlite.receiver.execution.local_executor import LocalExecutor
from mqlite.receiver.execution.task_runner import current_batch
from mqlite.receiver.logins import is_login_refusal
from mqlite.receiver.outcomes import HandlerResult, Outcome
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, ClaimState
from mqlite.supervisor import protocol
from mqlite.supervisor.encoding import encode_outcome
from mqlite.supervisor.slots import SharedBatchSlots
from mqlite.supervisor.supervisor_link import SupervisorLink

P = ParamSpec("P")
T = TypeVar("T")

_system_clock: Final = SystemClock()


class ChildBatch(Batch):
    """The leased messages for one handler call."""

    __slots__ = ("pending_thread_calls", "slot_index", "thread_count_at_start")

    slot_index: int
    """The index of the batch's entry (its slot) in the memory that is shared with the supervisor.
    What the two processes send over their socket also identifies the batch by this index."""
    thread_count_at_start: int
    """The number of threads in the process when the handler started."""
    pending_thread_calls: set[Future[Any]]
    """The handler's `asyncio.to_thread` calls that have not finished."""


class ChildClaim(Claim):
    """A leased message whose lease the supervisor renews.

    A handler may settle (for example, complete) the message itself. It then calls
    `try_begin_settlement`, followed by `confirm_settlement` or `abort_settlement`.
    """

    # `Child` sets these right after it has created the claim.
    link: SupervisorLink
    shared_slots: SharedBatchSlots
    slot_index: int

    def __init__(self, message: BaseMessage, clock: Clock) -> None:
        # Ignore the given `clock`, because the supervisor's deadlines refer to the system clock.
        super().__init__(message, _system_clock)

    @property
    def draining(self) -> bool:
        """Whether the worker is shutting down."""
        return self.shared_slots.draining

    def is_lost_at(self, now: int) -> bool:
        if now >= self.deadline and self.state is ClaimState.HELD:
            # The supervisor might have renewed the lease meanwhile.
            self.deadline = self.shared_slots.lease_deadline(self.slot_index)
        return super().is_lost_at(now)

    def try_begin_settlement(self) -> bool:
        may_settle = super().try_begin_settlement()
        if may_settle:
            _, lock_token = self.lease
            self.link.send(protocol.SettlementStarted(self.slot_index, lock_token))
        return may_settle

    def confirm_settlement(self) -> None:
        _, lock_token = self.lease
        outcome = encode_outcome(self.outcome)
        self.link.send(protocol.SettlementEnded(lock_token, outcome, self.is_dead_lettered))
        super().confirm_settlement()

    def abort_settlement(self) -> None:
        _, lock_token = self.lease
        self.link.send(
            protocol.SettlementEnded(
                lock_token, outcome=None, is_dead_lettered=self.is_dead_lettered
            )
        )
        super().abort_settlement()


class ChildExecutor(LocalExecutor):
    """Runs the handlers, and notices when one has forked or was refused by the database."""

    link: SupervisorLink

    def finish_attempt(self, batch: Batch, results: Sequence[HandlerResult]) -> bool:
        """Reports the end of a handler call. `results` holds what the handler returned or raised
        for each message. Returns False if the end was already reported, as after a timeout."""
        if self.link.is_in_forked_process:
            # The handler has forked, and has now returned in the forked process.
            os._exit(_exit_status_of_fork(results[0]))
        if results and isinstance(results[0], Unavailable) and is_login_refusal(results[0]):
            # Have this child replaced, because a new one reads the current database credentials.
            self.listener.stop_with_error(results[0])
        return super().finish_attempt(batch, results)


def _exit_status_of_fork(result: HandlerResult) -> int:
    """Returns the exit status for a forked process whose handler ended with this result.

    The original process might check that status, so this imitates how a Python program exits.
    """
    if isinstance(result, Outcome):
        return 0
    if isinstance(result, SystemExit) and isinstance(result.code, int | None):
        return (result.code or 0) & 0xFF
    log.error("a process that a handler forked has failed", exc_info=result)
    return 1


class CallTrackingThreadPool(ThreadPoolExecutor):
    """The event loop's default executor, which records the calls that each handler submits.

    Canceling a task does not stop what it passed to `to_thread`, so the supervisor must learn that
    such work is still running.
    """

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = super().submit(fn, *args, **kwargs)
        batch = current_batch.get()
        if isinstance(batch, ChildBatch):
            batch.pending_thread_calls.add(future)
            future.add_done_callback(batch.pending_thread_calls.discard)
        return future
