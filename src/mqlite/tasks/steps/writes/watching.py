"""Watches a step's function for writes in the libraries that the application has imported."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

from mqlite.runtime.import_hooks import AfterImport
from mqlite.stores.transactions import orm
from mqlite.tasks.steps.writes import django_blocks, sqlalchemy_sessions
from mqlite.tasks.steps.writes.open_writes import OpenWrites

listen: Final = AfterImport("sqlalchemy.orm", sqlalchemy_sessions.listen).arrange
"""Call this before a task or its hooks can begin a session. A task may import its models only then."""
_current_blocks: Final = ContextVar[list[django_blocks.BlockWrites] | None](
    "mqlite_blocks", default=None
)
_held_by_hooks: Final = ContextVar[frozenset[object]]("mqlite_hooks", default=frozenset())


class WriteWatch:
    """A context manager around a step's function. Afterwards, `open` has its uncommitted writes."""

    def __init__(self) -> None:
        self.open: list[OpenWrites] = []
        self.locked_files: set[str] = set()

    def __enter__(self) -> None:
        self._sessions = sqlalchemy_sessions.SessionWatch()
        self._sessions_token = sqlalchemy_sessions.current_watch.set(self._sessions)
        self._blocks = [*map(django_blocks.BlockWrites, django_blocks.connections_in_blocks())]
        self._blocks_token = _current_blocks.set(self._blocks) if self._blocks else None

    def __exit__(self, *_: object) -> None:
        sqlalchemy_sessions.current_watch.reset(self._sessions_token)
        if self._blocks_token:
            _current_blocks.reset(self._blocks_token)
        for block in self._blocks:
            block.stop()
        if writes := [*self._sessions.stop(), *self._blocks]:
            self.open = [each for each in writes if each.holder()]
        self.locked_files = self._sessions.locked_files


def _note_joined(library: str, connection: Any) -> None:
    if library == "SQLAlchemy":
        sqlalchemy_sessions.note_joined(connection)
        return
    for block in _current_blocks.get() or ():
        if block.connection.alias == connection.alias:
            block.note_write()


orm.join_observers.append(_note_joined)


def note_transactions_of_hooks() -> None:
    """Call this between the start of the `around_job` hooks and that of the task's function."""
    sessions = map(sqlalchemy_sessions.innermost_transaction, sqlalchemy_sessions.used_sessions())
    blocks = map(django_blocks.innermost_block, django_blocks.connections_in_blocks())
    _held_by_hooks.set(frozenset({*sessions, *blocks}))


def is_lost_by_parking(writes: OpenWrites) -> bool:
    """A hook commits when its job is parked, but a block in the task's function rolls back."""
    return (holder := writes.holder()) is not None and holder not in _held_by_hooks.get()
