"""Finds a step's writes in SQLAlchemy's sessions, through events that the process registers once.

A statement or a new object belongs to the step in whose context its event fires. A changed attribute
and `delete` have no such event, so a step compares the sessions' unflushed objects before and after.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from mqlite.requests.current_messages import current_messages
from mqlite.stores.transactions import orm
from mqlite.tasks.steps.writes.open_writes import OpenWrites, has_changed_nothing, is_write

_MAX_COMPARED_OBJECTS: Final = 200
"""With more unflushed objects, a step notices only additional ones, so that a long loop stays fast."""
_Changes = dict[tuple[Any, str], object]
"""A fingerprint of each unflushed object's values, by its state and its kind of change."""

_used_sessions: Final = ContextVar[tuple[ref[Any], ...]]("mqlite_sessions", default=())
"""The sessions that the job has used in this context. A concurrent branch has others."""
current_watch: Final = ContextVar["SessionWatch | None"]("mqlite_session_watch", default=None)
_session_by_connection: Final[WeakKeyDictionary[Any, ref[Any]]] = WeakKeyDictionary()
_writes_by_transaction: Final[WeakKeyDictionary[Any, list[_SessionWrites]]] = WeakKeyDictionary()
_begun_in_job: Final[WeakSet[Any]] = WeakSet()
_adder_by_state: Final[WeakKeyDictionary[Any, SessionWatch | None]] = WeakKeyDictionary()
"""The step that has added each object, or None if a task has added it outside of steps."""


class _SessionWrites(OpenWrites):
    def __init__(self, transaction: Any) -> None:
        self.move_to(transaction)

    def move_to(self, transaction: Any) -> None:
        # A strong reference would keep a forgotten session open, with its locks.
        self._transaction = ref(transaction)
        _writes_by_transaction.setdefault(transaction, []).append(self)

    def holder(self) -> Any:
        transaction = self._transaction()
        return transaction if transaction and transaction in _writes_by_transaction else None

    def is_in_test_transaction(self, *, is_test_queue: bool) -> bool:
        transaction = self.holder()
        return bool(is_test_queue and transaction and transaction not in _begun_in_job)


class SessionWatch:
    """Watches one step."""

    def __init__(self) -> None:
        self.is_running = True
        self.earlier_changes: dict[Any, _Changes] = {}
        if _used_sessions.get():
            self.earlier_changes = {each: _read_changes(each) for each in used_sessions()}
        self.flushing_earlier_changes: set[Any] = set()
        self.locked_files: set[str] = set()
        """Once the step has ended: the SQLite files whose write lock its statements have taken."""
        self._writes: dict[Any, _SessionWrites] = {}
        self._connections: dict[Any, set[Any]] = {}
        """The connections that have executed its writes, by their session."""

    def note_write(self, session: Any) -> None:
        if _is_bound_to_connection(session):
            return
        # Earlier writes that are still open enclose these, or share their transaction.
        writes = self._writes.get(session)
        if not (writes and writes.holder()) and (transaction := innermost_transaction(session)):
            self._writes[session] = _SessionWrites(transaction)

    def note_connection(self, session: Any, connection: Any) -> None:
        if not _is_bound_to_connection(session):
            self._connections.setdefault(session, set()).add(connection)

    def note_unflushed_changes(self, session: Any) -> bool:
        """Returns whether the step has changes of its own that the session has yet to flush."""
        earlier = self.earlier_changes.get(session, {})
        for (state, kind), values in _read_changes(session).items():
            before = earlier.get((state, kind), ...)
            is_same = before is not ... and (before == values or None in (before, values))
            is_added = kind == "new" and before is ...
            if is_same or (is_added and _adder_by_state.get(state, self) is not self):
                continue
            if kind != "dirty" or session.is_modified(state.object):
                self.note_write(session)
                return True
        return False

    def stop(self) -> list[OpenWrites]:
        self.is_running = False
        if not (self.earlier_changes or self._writes):
            return []
        for session, connections in self._connections.items():
            # A closed connection belongs to an earlier transaction of the session.
            current = [each for each in connections if not (each.closed or each.invalidated)]
            uncommitted = [*filter(orm.may_be_in_transaction, current)]
            if current and not uncommitted:  # The driver has committed, unseen by the session.
                self._writes.pop(session, None)
            on_files = (each for each in uncommitted if each.dialect.name == "sqlite")
            self.locked_files.update(each.engine.url.database or "" for each in on_files)
        for session in [*self.earlier_changes]:
            self.note_unflushed_changes(session)
        writes: list[OpenWrites] = [*self._writes.values()]
        self.earlier_changes, self._writes, self._connections = {}, {}, {}
        return writes


def _is_bound_to_connection(session: Any) -> bool:
    """The owner of such a session's `Connection` decides on the commit, unseen."""
    return hasattr(session.bind, "get_nested_transaction")


def _running_watch() -> SessionWatch | None:
    """An asyncio task that a step has started keeps the step's context, and may outlive it."""
    watch = current_watch.get()
    return watch if watch and watch.is_running else None


def used_sessions() -> list[Any]:
    sessions = (each() for each in _used_sessions.get())
    return [each for each in sessions if each is not None and each.in_transaction()]


def innermost_transaction(session: Any) -> Any:
    return session.get_nested_transaction() or session.get_transaction()


def _read_changes(session: Any) -> _Changes:
    objects_by_kind = {"new": session.new, "dirty": session.dirty, "deleted": session.deleted}
    has_few = sum(map(len, objects_by_kind.values())) <= _MAX_COMPARED_OBJECTS
    return {
        (each._sa_instance_state, kind): _fingerprint(each._sa_instance_state) if has_few else None
        for kind, objects in objects_by_kind.items()
        for each in objects
    }


def _fingerprint(state: Any) -> object:
    """Compares by identity, because a column's value may refuse `==`."""
    values = {name: state.dict.get(name) for name in state.committed_state}
    return {
        name: (id(value), len(value) if isinstance(value, list | set | dict) else 0)
        for name, value in values.items()
    }


def note_joined(session_or_connection: Any) -> None:
    """Notes a call of mqlite's own in the transaction, whose statements bypass SQLAlchemy."""
    if watch := _running_watch():
        found = _session_by_connection.get(session_or_connection)
        session = found() if found else session_or_connection
        if hasattr(session, "get_bind"):
            watch.note_write(session)


def listen() -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine
    from sqlalchemy.orm import Session

    event.listen(Session, "after_transaction_create", _note_transaction)
    event.listen(Session, "after_begin", _note_connection)
    event.listen(Session, "before_attach", _note_attach)
    event.listen(Session, "before_flush", _note_flush)
    event.listen(Session, "after_flush", _note_end_of_flush)
    event.listen(Session, "after_flush", _note_autocommit)
    event.listen(Session, "after_soft_rollback", _note_end_of_flush)
    event.listen(Session, "after_commit", _note_commit)
    event.listen(Session, "after_transaction_end", _note_end)
    event.listen(Engine, "after_cursor_execute", _note_statement)


def _note_use(session: Any) -> None:
    if not current_messages.get():
        return
    if not any(each() is session for each in _used_sessions.get()):
        _used_sessions.set((*map(ref, used_sessions()), ref(session)))
    if watch := _running_watch():
        watch.earlier_changes.setdefault(session, {})


def _note_attach(session: Any, instance: Any) -> None:
    if current_messages.get():
        _adder_by_state[instance._sa_instance_state] = _running_watch()
        _note_use(session)


def _note_transaction(session: Any, transaction: Any) -> None:
    if current_messages.get() and (transaction.nested or transaction.parent is None):
        _begun_in_job.add(transaction)
        _note_use(session)


def _note_connection(session: Any, _transaction: Any, connection: Any) -> None:
    if current_messages.get():
        _session_by_connection[connection] = ref(session)


def _note_flush(session: Any, *_: Any) -> None:
    # A query flushes what the task has changed before the step, and the next run changes that again.
    if (watch := _running_watch()) and not watch.note_unflushed_changes(session):
        watch.flushing_earlier_changes.add(session)


def _note_end_of_flush(session: Any, _: Any) -> None:
    if watch := _running_watch():
        watch.flushing_earlier_changes.discard(session)
        watch.earlier_changes[session] = {}


def _note_statement(connection: Any, cursor: Any, statement: str, *_: Any) -> None:
    found = current_messages.get() and _session_by_connection.get(connection)
    if not found or (session := found()) is None:
        return
    _note_use(session)
    watch = _running_watch()
    if not watch or session in watch.flushing_earlier_changes or not is_write(statement):
        return
    watch.note_connection(session, connection)
    if not (orm.is_sqlalchemy_autocommit(connection) or has_changed_nothing(statement, cursor)):
        watch.note_write(session)


def _note_autocommit(session: Any, _: Any) -> None:
    if _writes_by_transaction and session.bind and orm.is_sqlalchemy_autocommit(session.bind):
        _note_commit(session)


def _note_commit(session: Any) -> None:
    transaction = innermost_transaction(session)
    if not (transaction and (writes := _writes_by_transaction.pop(transaction, None))):
        return
    if transaction.nested:  # The enclosing transaction can still roll a released savepoint back.
        parent = transaction.parent
        while parent.parent and not parent.nested:
            parent = parent.parent
        for each in writes:
            each.move_to(parent)
        return
    for each in writes:
        each.is_committed = True
    for on_commit in {each.on_commit for each in writes if each.on_commit}:
        on_commit()


def _note_end(_session: Any, transaction: Any) -> None:
    if _writes_by_transaction:
        _writes_by_transaction.pop(transaction, None)
