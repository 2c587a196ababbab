"""Follows writes in SQLAlchemy's transactions until they commit or roll back.

A session has an event after its commit. A `Connection` has one only before it, and another if the
commit fails. So its commit has succeeded once its transaction has ended without that error.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from mqlite.stores.transactions import orm
from mqlite.tasks.steps.writes.open_writes import OpenWrites

_COMMITTING: Final = "mqlite.committing"
"""The key in a pooled connection's `info` for the writes of its last commit."""

begun_in_job: Final[WeakSet[Any]] = WeakSet()
"""The sessions' transactions that a job has begun, and the connections on which it has begun one."""
_writes_by_transaction: Final[WeakKeyDictionary[Any, list[TransactionWrites]]] = WeakKeyDictionary()
_committing_by_connection: Final[WeakKeyDictionary[Any, list[TransactionWrites]]] = (
    WeakKeyDictionary()
)


class TransactionWrites(OpenWrites):
    is_committing = False
    is_reported = False

    def __init__(self, transaction: Any) -> None:
        self.move_to(transaction)

    def move_to(self, transaction: Any) -> None:
        # A strong reference would keep a forgotten session open, with its locks.
        self._transaction = ref(transaction)
        _writes_by_transaction.setdefault(transaction, []).append(self)

    @property
    def is_committed(self) -> bool:
        if self.is_reported or not self.is_committing:
            return self.is_reported
        transaction = self._transaction()
        return transaction is None or not transaction.is_active

    def holder(self) -> Any:
        transaction = self._transaction()
        is_open = transaction and transaction in _writes_by_transaction and not self.is_committed
        return transaction if is_open else None

    def is_in_test_transaction(self, *, is_test_queue: bool) -> bool:
        transaction = self.holder()
        is_of_session = hasattr(transaction, "session")
        return is_test_queue and is_of_session and transaction not in begun_in_job


def innermost_transaction(session: Any) -> Any:
    return session.get_nested_transaction() or session.get_transaction()


def _take_writes(transaction: Any) -> list[TransactionWrites]:
    return (
        _writes_by_transaction.pop(transaction, [])
        if _writes_by_transaction and transaction
        else []
    )


def _report_commit(writes: list[TransactionWrites]) -> None:
    for each in writes:
        each.is_reported = True
    for on_commit in {each.on_commit for each in writes if each.on_commit}:
        on_commit()


# Sessions


def listen_to_sessions() -> None:
    from sqlalchemy import event
    from sqlalchemy.orm import Session

    event.listen(Session, "after_flush", _note_autocommit)
    event.listen(Session, "after_commit", _note_commit)
    event.listen(Session, "after_transaction_end", lambda _, transaction: _take_writes(transaction))


def _note_autocommit(session: Any, _: Any) -> None:
    if _writes_by_transaction and session.bind and orm.is_sqlalchemy_autocommit(session.bind):
        _note_commit(session)


def _note_commit(session: Any) -> None:
    if not (writes := _take_writes(transaction := innermost_transaction(session))):
        return
    if transaction.nested:  # The enclosing transaction can still roll a released savepoint back.
        parent = transaction.parent
        while parent.parent and not parent.nested:
            parent = parent.parent
        for each in writes:
            each.move_to(parent)
    else:
        _report_commit(writes)


# Connections


def listen_to_connections() -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine
    from sqlalchemy.pool import Pool

    event.listen(Engine, "release_savepoint", _note_release)
    event.listen(
        Engine, "rollback_savepoint", lambda each, *_: _take_writes(each.get_nested_transaction())
    )
    event.listen(Engine, "rollback", _take_all_writes)
    event.listen(Engine, "commit", _note_start_of_commit)
    event.listen(Engine, "handle_error", _note_error)
    event.listen(
        Engine, "begin", lambda each: _report_ended(_committing_by_connection.pop(each, []))
    )
    event.listen(Pool, "checkin", lambda _, record: _report_ended(record.info.pop(_COMMITTING, [])))


def _note_release(connection: Any, *_: Any) -> None:
    for each in _take_writes(savepoint := connection.get_nested_transaction()):
        each.move_to(savepoint._previous_nested or connection.get_transaction())


def _take_all_writes(connection: Any) -> list[TransactionWrites]:
    """Includes the savepoints that are still open, because they end with their transaction."""
    writes = _take_writes(connection.get_transaction())
    savepoint = connection.get_nested_transaction()
    while savepoint:
        writes += _take_writes(savepoint)
        savepoint = savepoint._previous_nested
    return writes


def _note_start_of_commit(connection: Any) -> None:
    if (writes := _take_all_writes(connection)) and not connection.invalidated:
        for each in writes:
            each.move_to(connection.get_transaction())
            each.is_committing = True
        _committing_by_connection[connection] = connection.info[_COMMITTING] = writes


def _note_error(context: Any) -> None:
    if (connection := context.connection) is not None and connection in _committing_by_connection:
        for each in _take_writes(connection.get_transaction()):
            each.is_committing = False


def _report_ended(writes: list[TransactionWrites]) -> None:
    _report_commit([each for each in writes if each.is_committed and not each.is_reported])
