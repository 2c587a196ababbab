"""Executes the engine's operations: the part that is the same for every database.

An operation is a generator that does no I/O itself. It yields steps, such as SQL statements, and
the driver executes each step and sends back its result. Some steps are *effects*, such as waking a
receiver. These must wait for the commit, so the driver only collects them.

Each backend subclasses `Driver` to run the SQL. `engine/steps.py` documents the steps.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar

from msgspec.structs import replace

from mqlite.clock import Clock
from mqlite.engine import catalog
from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.effects import (
    CatalogChanged,
    CountMessageEvent,
    Effect,
    FilterFailed,
    MessagesReady,
    QueueDeleted,
    QueuePaused,
    WakeWaiters,
    WorkDue,
)
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    DeleteWithReceipts,
    ExecuteAndCount,
    ExecuteMany,
    FinalStatement,
    FollowUpsExpected,
    GetEarliestDueTime,
    GetExpiryPostponedUntil,
    GetProcessMark,
    GetQueueById,
    GetTime,
    HasDiskSpace,
    InAppTransaction,
    Insert,
    MarkSafeToRetry,
    Operation,
    OperationSteps,
    ResolveName,
    Row,
    RunsWithoutWriteLock,
    Statement,
    SupportsCombinedWrites,
)
from mqlite.stores.due_times import UNKNOWN_DUE_TIME
from mqlite.stores.name_cache import NameCache

T = TypeVar("T")


def unknown_due_time(kind: str) -> int:
    """The default for `Driver`'s `get_due_time`. An operation that gets this answer reads the due
    time from the database."""
    return UNKNOWN_DUE_TIME


@cache
def _with_returning_clause(sql: Sql) -> Sql:
    """Returns a variant of the statement that yields one row for each row that it changes."""
    postgres = sql.postgres and f"{sql.postgres} RETURNING 1"
    return replace(sql, text=f"{sql.text} RETURNING 1", postgres=postgres)


class Driver(ABC):
    """Runs operations on one connection. The code that uses the driver opens and ends the
    transaction."""

    can_combine_writes = False
    """Whether statements run in their PostgreSQL form, which can write to several tables."""

    def __init__(
        self,
        clock: Clock,
        names: NameCache,
        get_due_time: Callable[[str], int] = unknown_due_time,
        effects: list[Effect] | None = None,
    ) -> None:
        """`get_due_time` returns when a kind of maintenance work is next due."""
        self.effects: list[Effect] = [] if effects is None else effects
        """The effects collected so far. Several drivers can share this list."""
        self.is_safe_to_retry = False
        """Whether the operation has declared that running it twice is harmless. The store may then
        rerun it if the outcome of its commit is unknown."""
        self.has_disk_space: Callable[[int], bool] = lambda size: True
        """Returns whether this many more bytes fit on the disk. A store that keeps a reserve of
        free space replaces the default."""
        self.is_outside_transaction = False
        """Whether the operation is running outside a transaction, without the write lock."""
        self.in_application_transaction = False
        """Whether the operation runs inside the application's transaction, on a database that
        allows concurrent writers. That transaction may stay open for a long time, so the operation
        must not lock rows that other writers need. The operation postpones such work by recording
        a *follow-up*: a row that asks background maintenance to do the work after the commit."""
        self.expects_follow_ups: Callable[[], bool] = lambda: False
        """Returns whether a follow-up was recorded recently, and so may still have to be run."""
        self.lease_holder_id = ""
        """The text that identifies this process in its lease tokens, or "" if the store cannot
        detect that a process has died."""
        self.get_expiry_postponed_until: Callable[[], int] = lambda: 0
        """Returns the time before which no worker's lease may expire. Workers cannot renew their
        leases while the database is locked, so the store gives them extra time afterwards."""
        self._clock = clock
        self._name_cache = names
        self._get_due_time = get_due_time
        collect_effect = self.effects.append
        self._handlers: dict[type, Callable[[Any], Any]] = {
            # Steps that run SQL.
            Statement: self._execute_statement,
            tuple: self._execute_statements,
            ExecuteMany: self._execute_many,
            ExecuteAndCount: self._execute_and_count,
            DeleteWithReceipts: self._delete_with_receipts,
            Insert: self._insert,
            FinalStatement: self._execute_final_statement,
            # Steps that look something up.
            ResolveName: self._resolve_name,
            GetQueueById: self._get_queue_by_id,
            GetTime: lambda _: self._clock.now(),
            GetEarliestDueTime: lambda step: self._get_due_time(step.kind),
            GetExpiryPostponedUntil: lambda _: self.get_expiry_postponed_until(),
            GetProcessMark: lambda _: self.lease_holder_id,
            HasDiskSpace: lambda step: self.has_disk_space(step.size),
            RunsWithoutWriteLock: lambda _: self.is_outside_transaction,
            SupportsCombinedWrites: lambda _: self.can_combine_writes,
            InAppTransaction: lambda _: self.in_application_transaction,
            FollowUpsExpected: lambda _: self.expects_follow_ups(),
            # A step that only sets a flag.
            MarkSafeToRetry: self._mark_safe_to_retry,
            # Effects, which are collected until the commit.
            WorkDue: collect_effect,
            MessagesReady: collect_effect,
            QueueDeleted: collect_effect,
            QueuePaused: collect_effect,
            WakeWaiters: collect_effect,
            CountMessageEvent: collect_effect,
            FilterFailed: collect_effect,
            CatalogChanged: self._handle_catalog_change,
        }

    def run(self, operation: Operation[T]) -> T:
        """Returns the operation's result. Raises its errors, and those of the database library."""
        return self._drive(operation.create_steps())

    def take_effects(self) -> list[Effect]:
        """Returns the effects collected so far, and clears the list."""
        effects = self.effects.copy()
        self.effects.clear()
        return effects

    def _drive(self, steps: OperationSteps[T]) -> T:
        """Runs the generator to its end, passing each step to its handler, and returns its
        result."""
        handlers = self._handlers
        send = steps.send
        step_result: Any = None
        try:
            while True:
                step = send(step_result)
                step_result = handlers[step.__class__](step)
        except StopIteration as stop:
            result: T = stop.value
            return result

    @abstractmethod
    def _execute_statement(self, step: Statement) -> list[Row]:
        """Runs one statement, and returns its rows."""
        ...

    @abstractmethod
    def _execute_many(self, step: ExecuteMany) -> None:
        """Runs one statement for each row of parameters."""
        ...

    @abstractmethod
    def _insert(self, step: Insert) -> list[int]:
        """Inserts rows, and returns the primary keys that the database has assigned to them."""
        ...

    def _execute_and_count(self, step: ExecuteAndCount) -> int:
        """Runs a write, and returns the number of rows that it changed."""
        return len(
            self._execute_statement(Statement(_with_returning_clause(step.sql), step.params))
        )

    def _delete_with_receipts(self, step: DeleteWithReceipts) -> int:
        """Deletes messages, and returns how many it deleted. First writes a *receipt* for each
        message: a row that lets a retried request see that the deletion has already succeeded."""
        self._execute_statement(Statement(step.receipt_sql, step.params))
        return self._execute_and_count(ExecuteAndCount(step.sql, step.params))

    def _execute_statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        return [self._execute_statement(statement) for statement in step]

    def _execute_final_statement(self, step: FinalStatement) -> list[Row] | list[int]:
        """Runs the operation's final statement. A subclass can commit in the same round trip."""
        step_result: list[Row] | list[int] = self._handlers[step.step.__class__](step.step)
        return step_result

    def _mark_safe_to_retry(self, step: MarkSafeToRetry) -> None:
        self.is_safe_to_retry = True

    def _resolve_name(self, step: ResolveName) -> Queue | Topic | None:
        """Looks up a queue or topic by name, in the cache and then in the database."""
        target = self._name_cache.get_by_name(step.name)
        if target is None:
            target = self._drive(catalog.load_queue_or_topic(step.name))
            if target is not None:
                self._name_cache.remember(target)
        return target

    def _get_queue_by_id(self, step: GetQueueById) -> Queue | None:
        queue = self._name_cache.get_queue_by_id(step.id)
        if queue is None:
            queue = self._drive(catalog.load_queue_by_id(step.id))
            if queue is not None:
                self._name_cache.remember(queue)
        return queue

    def _handle_catalog_change(self, step: CatalogChanged) -> None:
        """Drops a changed queue or topic from the cache, and collects the change as an effect."""
        self._name_cache.invalidate(step.name)
        self.effects.append(step)
