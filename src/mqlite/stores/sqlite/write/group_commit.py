"""Group commit: runs the operations that wait for the writer thread in one transaction.

Each waiting operation is a `Ticket` in the `Backlog`. The ticket also receives its result or error.
Only sends have a nonzero `size`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from mqlite.engine.steps import Operation
from mqlite.errors import LockLost, Unavailable
from mqlite.stores.futures import Backlog, Ticket
from mqlite.stores.sqlite.failures import as_unavailable_error, is_disk_full
from mqlite.stores.sqlite.write.committer import (
    BUSY,
    BYTES_PER_COUNTED_OPERATION,
    NEEDS_LOCK,
    CallerGone,
    Committer,
    TransactionLost,
)
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

MAX_GROUP_OPERATIONS: Final = 256
MAX_GROUP_BYTES: Final = 8 * 1024 * 1024
MAX_GROUP_DURATION_S: Final = 0.02
"""A group takes no more tickets after this time, or after the number or bytes above."""
_ANY_SIZE: Final = 2**63
"""A capacity for `Backlog.take_operation` that every ticket fits into."""


class GroupCommitter(Committer):
    """Commits queued operations together. Each of them still succeeds or fails individually."""

    def run_group(self, backlog: Backlog, done: list[Ticket]) -> None:
        """Runs a group of tickets from the backlog in one transaction, and appends each to `done`
        with its outcome. If the transaction fails, each ticket is retried separately."""
        if self._ran_first_alone(backlog, done):
            return
        if self._reserve.needs_checkpoint:
            self._copy_log()
        try:
            if self._try_begin() is BUSY:
                # Each ticket has its own deadline, so keep trying for as long as any ticket waits.
                self._retry_while_busy(self._try_begin, inf, lambda: bool(backlog.waiting))
        except CallerGone:
            return
        except sqlite3.Error as error:
            self.rollback()
            self._fail_group(backlog, done, error)
            return
        try:
            self._run_members(backlog, done)
            self._commit(
                sum(1 + ticket.size_bytes // BYTES_PER_COUNTED_OPERATION for ticket in done)
            )
        except (sqlite3.Error, TransactionLost):
            self.rollback()
            for ticket in done:
                self._retry_alone(ticket)
        else:
            self.publish_effects()
            for ticket in done:
                if ticket.error is None:
                    try:
                        ticket.result = self.recheck_leases(ticket.result)
                    except LockLost as lost:
                        ticket.error = lost

    def _ran_first_alone(self, backlog: Backlog, done: list[Ticket]) -> bool:
        """Tries to run the first operation outside a group. Returns whether it did.

        Only an *optimistic* operation qualifies: one, such as a claim, that often needs no
        transaction. If it is the only one in the backlog, it runs by itself. Otherwise it is tried
        without the write lock, unless it is expected to write. If it turns out to need the lock, it
        stays in the backlog for the group.
        """
        first = backlog.first()
        operation = None if first is None else first.operation
        if first is None or operation is None or not operation.try_without_write_lock:
            return False
        if len(backlog.waiting) == 1:
            if (ticket := backlog.take_operation(_ANY_SIZE)) is not None:
                done.append(ticket)
                self._run_separately(ticket)
            return True
        if operation.estimated_bytes or self._take_ready_hint(operation):
            return False
        try:
            result = self._run_unlocked(operation)
        except Exception:  # it will fail again in the group, which reports the error
            self.finish_interrupted_attempt()
            return False
        if result is BUSY or result is NEEDS_LOCK:
            return False
        if backlog.take_operation(_ANY_SIZE, first) is not None:
            first.result = self.recheck_leases(result)
            done.append(first)
        return True

    def _run_members(self, backlog: Backlog, done: list[Ticket]) -> None:
        until = monotonic() + MAX_GROUP_DURATION_S
        capacity = MAX_GROUP_BYTES
        while len(done) < MAX_GROUP_OPERATIONS:
            ticket = backlog.take_operation(capacity if done else _ANY_SIZE)
            if ticket is None:
                return
            done.append(ticket)
            capacity -= ticket.size_bytes
            self._run_ticket(ticket, self.run_in_open_transaction)
            if monotonic() >= until:
                return

    def _run_ticket(self, ticket: Ticket, run: Callable[[Operation[Any]], Any]) -> None:
        """Runs one ticket, and stores its result or error. Raises TransactionLost if the group must
        be rolled back and retried separately."""
        if (
            self._open
            and ticket.size_bytes
            and self._reserve.needs_measurement_for(ticket.size_bytes)
        ):
            raise TransactionLost  # outside the group, a checkpoint can free space for it
        # A ticket of the base class `Ticket` comes from `Writer.run_without_waiting`, for example to undo a claim.
        # No caller waits for it and could retry it, so it runs even after its deadline.
        if ticket.deadline <= monotonic() and type(ticket) is not Ticket:
            ticket.error = Unavailable(
                "the operation timed out before it started", reason="overloaded"
            )
            return
        assert ticket.operation is not None
        try:
            ticket.result = run(ticket.operation)
        except TransactionLost:
            raise
        except BaseException as error:
            if isinstance(error, sqlite3.Error) and is_disk_full(error) and not ticket.size_bytes:
                raise TransactionLost from error  # outside the group, it can use the disk reserve
            ticket.error = as_unavailable_error(error) or error

    def _retry_alone(self, ticket: Ticket) -> None:
        ticket.error = None
        self.on_retry()
        self._run_separately(ticket)

    def _run_separately(self, ticket: Ticket) -> None:
        # A ticket from `Writer.run_without_waiting` has no caller who could retry, so it gets `DEFAULT_LOCK_TIMEOUT_S` from now.
        # For any other ticket the product is 0, and no time is added.
        deadline = max(
            ticket.deadline, monotonic() + DEFAULT_LOCK_TIMEOUT_S * (type(ticket) is Ticket)
        )
        run = partial(
            self.run_in_own_transaction, deadline=deadline, wanted=lambda: ticket.is_wanted
        )
        self._run_ticket(ticket, run)

    def _fail_group(self, backlog: Backlog, done: list[Ticket], error: sqlite3.Error) -> None:
        """Fails a group of waiting tickets, because the transaction could not begin."""
        while (
            len(done) < MAX_GROUP_OPERATIONS
            and (ticket := backlog.take_operation(_ANY_SIZE)) is not None
        ):
            ticket.error = as_unavailable_error(error) or error
            done.append(ticket)
