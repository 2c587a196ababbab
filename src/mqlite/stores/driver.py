"""Executes the steps of an operation: the part that is the same for every database.

An operation is a generator. It yields steps, such as SQL statements, and is sent their results.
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
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    Changed,
    Combines,
    Counted,
    Due,
    Earliest,
    Effect,
    Event,
    FollowUpsExpected,
    Gone,
    HasSpace,
    HeldBack,
    Holder,
    InCaller,
    Insert,
    Last,
    Many,
    Now,
    Operation,
    Postponed,
    QueueById,
    Ready,
    Recorded,
    Repeatable,
    Resolve,
    Row,
    Signal,
    Statement,
    Steps,
    Unlocked,
    Unrouted,
)
from mqlite.stores.deadlines import UNKNOWN
from mqlite.stores.name_cache import Names

T = TypeVar("T")


def unknown_deadline(kind: str) -> int:
    """The default for `earliest`: no deadline is known, so the operation must query the
    database."""
    return UNKNOWN


@cache
def _returning(sql: Sql) -> Sql:
    """Returns a variant of the statement that yields one row for each row that it changes."""
    postgres = sql.postgres and f"{sql.postgres} RETURNING 1"
    return replace(sql, text=f"{sql.text} RETURNING 1", postgres=postgres)


class Driver(ABC):
    """Runs operations on one connection. The caller opens and ends the transaction, and publishes
    the `effects` after the commit."""

    combines = False

    def __init__(
        self,
        clock: Clock,
        names: Names,
        earliest: Callable[[str], int] = unknown_deadline,
        effects: list[Effect] | None = None,
    ) -> None:
        self.effects: list[Effect] = [] if effects is None else effects
        self.repeatable = False
        """Whether the operation has declared that it is safe to run again."""
        self.has_space: Callable[[int], bool] = lambda size: True
        """Handles the `HasSpace` step. A store that keeps a disk reserve replaces it."""
        self.unlocked = False
        """This and the next four attributes supply the results of steps in `engine/steps.py`."""
        self.in_caller = False
        self.expects_follow_ups: Callable[[], bool] = bool
        self.holder = ""
        self.postponed: Callable[[], int] = int
        self._clock = clock
        self._names = names
        self._earliest = earliest
        emit = self.effects.append
        self._handlers: dict[type, Callable[[Any], Any]] = {
            Statement: self._statement,
            tuple: self._statements,
            Many: self._many,
            Counted: self._counted,
            Recorded: self._recorded,
            Insert: self._insert,
            Last: self._last,
            Now: self._now,
            Unlocked: lambda _: self.unlocked,
            Combines: lambda _: self.combines,
            InCaller: lambda _: self.in_caller,
            FollowUpsExpected: lambda _: self.expects_follow_ups(),
            Holder: lambda _: self.holder,
            Postponed: lambda _: self.postponed(),
            Repeatable: self._may_repeat,
            Resolve: self._resolve,
            QueueById: self._queue_by_id,
            Earliest: self._earliest_of,
            HasSpace: self._has_space,
            Due: emit,
            Ready: emit,
            Gone: emit,
            HeldBack: emit,
            Signal: emit,
            Event: emit,
            Unrouted: emit,
            Changed: self._changed,
        }

    def run(self, operation: Operation[T]) -> T:
        """Returns the operation's result. Raises its errors, and those of the database driver."""
        return self._drive(operation.start())

    def take_effects(self) -> list[Effect]:
        """Returns the effects collected so far, and clears the list."""
        taken = self.effects.copy()
        self.effects.clear()
        return taken

    def _drive(self, steps: Steps[T]) -> T:
        handlers, send = self._handlers, steps.send
        step_result: Any = None
        try:
            while True:
                step = send(step_result)
                step_result = handlers[step.__class__](step)
        except StopIteration as stop:
            result: T = stop.value
            return result

    @abstractmethod
    def _statement(self, step: Statement) -> list[Row]: ...

    @abstractmethod
    def _many(self, step: Many) -> None: ...

    @abstractmethod
    def _insert(self, step: Insert) -> list[int]: ...

    def _counted(self, step: Counted) -> int:
        return len(self._statement(Statement(_returning(step.sql), step.params)))

    def _recorded(self, step: Recorded) -> int:
        self._statement(Statement(step.record, step.params))
        return self._counted(Counted(step.sql, step.params))

    def _statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        return [self._statement(statement) for statement in step]

    def _last(self, step: Last) -> list[Row] | list[int]:
        step_result: list[Row] | list[int] = self._handlers[step.step.__class__](step.step)
        return step_result

    def _now(self, step: Now) -> int:
        return self._clock.now()

    def _may_repeat(self, step: Repeatable) -> None:
        self.repeatable = True

    def _resolve(self, step: Resolve) -> Queue | Topic | None:
        found = self._names.known(step.name)
        if found is None:
            found = self._drive(catalog.load(step.name))
            if found is not None:
                self._names.remember(found)
        return found

    def _queue_by_id(self, step: QueueById) -> Queue | None:
        found = self._names.known_queue(step.id)
        if found is None:
            found = self._drive(catalog.load_by_id(step.id))
            if found is not None:
                self._names.remember(found)
        return found

    def _earliest_of(self, step: Earliest) -> int:
        return self._earliest(step.kind)

    def _has_space(self, step: HasSpace) -> bool:
        return self.has_space(step.size)

    def _changed(self, step: Changed) -> None:
        self._names.changed(step.name)
        self.effects.append(step)
