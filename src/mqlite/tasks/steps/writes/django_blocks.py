"""Finds a step's writes in the `atomic` blocks that enclose it."""

from __future__ import annotations

from typing import Any

from mqlite.stores.transactions import orm
from mqlite.tasks.steps.writes.open_writes import OpenWrites, has_changed_nothing, is_write


def connections_in_blocks() -> list[Any]:
    """Returns this thread's connections that are in an `atomic` block, other than a `TestCase`'s."""
    return [*filter(_has_own_block, orm.django_connections())]


def _has_own_block(connection: Any) -> bool:
    return not all(block._from_testcase for block in connection.atomic_blocks)


def innermost_block(connection: Any) -> object:
    return connection, len(connection.atomic_blocks)


class BlockWrites(OpenWrites):
    """Watches a connection from its creation until `stop`. Django itself tracks the fate of the
    writes, because it drops an `on_commit` callback when the callback's savepoint rolls back."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._earlier_callback = connection.run_on_commit[-1:]
        connection.execute_wrappers.append(self._execute)

    def stop(self) -> None:
        self.connection.execute_wrappers.remove(self._execute)
        # A rollback also loses what the step has left to `on_commit`.
        if self.connection.run_on_commit[-1:] != self._earlier_callback:
            self.note_write()

    def _execute(self, execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        result = execute(sql, parameters, many, context)
        if is_write(sql) and not has_changed_nothing(sql, context["cursor"]):
            self.note_write()
        return result

    def note_write(self) -> None:
        connection = self.connection
        if self.holder() is None and connection.in_atomic_block:
            connection.on_commit(self._note_commit)
            # An earlier callback that raises would skip this one. A `TestCase` finds its callbacks
            # by their positions, so those must not move.
            if not connection.atomic_blocks[0]._from_testcase:
                connection.run_on_commit.insert(0, connection.run_on_commit.pop())

    def _note_commit(self) -> None:
        self.is_committed = True
        if self.on_commit:
            self.on_commit()

    def holder(self) -> object:
        is_open = any(each[1] == self._note_commit for each in self.connection.run_on_commit)
        return innermost_block(self.connection) if is_open else None

    def is_in_test_transaction(self, *, is_test_queue: bool) -> bool:
        return bool(self.holder()) and (is_test_queue or not _has_own_block(self.connection))
