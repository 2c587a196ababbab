"""Checks the application's own SQL in an open transaction, and handles its savepoints.

An mqlite operation has effects: wake-ups and events that are published after the commit. They are
normally kept in memory until then. But if the application rolls back to a savepoint, the effects of
the undone operations must be discarded too. So from the first savepoint on, they are kept in a
table, where the rollback removes them.
"""

from __future__ import annotations

from typing import Final, TypeVar

from mqlite.engine.effects import (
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
from mqlite.engine.steps import FinalStatement, Operation, OperationSteps, Statement
from mqlite.errors import InvalidArgument
from mqlite.stores import effects

T = TypeVar("T")

_INSERT_EFFECTS: Final = Sql.write("INSERT INTO mqlite_effects (effects) VALUES (?) RETURNING id")
_SELECT_EFFECTS: Final = Sql.no_lock("SELECT effects FROM mqlite_effects WHERE id = ?")
_DELETE_EFFECTS: Final = Sql.write("DELETE FROM mqlite_effects WHERE id = ?")

_StoredEffect = (
    WorkDue
    | MessagesReady
    | QueueDeleted
    | QueuePaused
    | WakeWaiters
    | CountMessageEvent
    | FilterFailed
)
"""Every effect except `CatalogChanged`, which the store must see immediately to update its cache of
queues and topics."""


class SavepointTracker:
    """Stores a transaction's effects in the database once the application uses savepoints."""

    def __init__(self) -> None:
        self.has_seen_savepoint = False
        """Whether the application's SQL has mentioned a savepoint."""
        self._row_ids: set[int] = set()
        """The rows of `mqlite_effects` that this transaction has inserted."""

    def inspect_statement(self, sql: str) -> None:
        """Inspects a statement before the application runs it, and notes whether it mentions a
        savepoint.

        Raises InvalidArgument for a statement that begins or ends a transaction. If the transaction
        ended that way, mqlite would never publish the effects of the earlier sends.
        """
        # Three words are enough to find the TO of `ROLLBACK [TRANSACTION] TO savepoint`.
        words = sql.upper().replace(";", " ").split(maxsplit=3)
        begins_or_commits = words[:1] in (["BEGIN"], ["COMMIT"], ["END"])
        if begins_or_commits or (words[:1] == ["ROLLBACK"] and "TO" not in words):
            raise InvalidArgument(f"{words[0]} is not allowed: the transaction ends with its block")
        self.has_seen_savepoint = self.has_seen_savepoint or "savepoint" in sql.lower()

    def wrap_to_store_effects(self, operation: Operation[T]) -> Operation[T]:
        """Returns the operation, wrapped to store its effects if the application has used a
        savepoint."""
        if not self.has_seen_savepoint:
            return operation
        return Operation(
            operation.name,
            lambda: self._storing_effects(operation.create_steps()),
            operation.estimated_bytes,
        )

    def _storing_effects(self, steps: OperationSteps[T]) -> OperationSteps[T]:
        """Passes an operation's steps through, but holds back its effects and inserts them as one
        row."""
        pending: list[Effect] = []
        step_result = None
        try:
            while True:
                step = steps.send(step_result)
                step_result = None
                if isinstance(step, _StoredEffect):
                    pending.append(step)
                elif isinstance(step, FinalStatement):
                    # `FinalStatement` tells the store that no more SQL follows. Unwrap its
                    # statement, because the INSERT below may follow.
                    step_result = yield step.step
                else:
                    step_result = yield step
        except StopIteration as stop:
            result: T = stop.value
        if pending:
            rows = yield Statement(_INSERT_EFFECTS, (effects.encode(pending),))
            (row_id,) = rows[0]
            self._row_ids.add(row_id)
        return result

    def collect_effects(self) -> Operation[None]:
        """Returns an operation to run just before the commit. It yields the effects whose rows were
        not rolled back, and deletes those rows.

        After a rollback, the database may give a removed row's id to a later row. `_row_ids` is a
        set, so the later row is still read only once.
        """
        return Operation("tell", self._read_back_effects)  # the name is only a label

    def _read_back_effects(self) -> OperationSteps[None]:
        for row_id in sorted(self._row_ids):
            rows = yield Statement(_SELECT_EFFECTS, (row_id,))
            for (text,) in rows:
                yield from effects.decode(text)
                yield Statement(_DELETE_EFFECTS, (row_id,))
