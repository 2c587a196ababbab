"""Ends the SQLAlchemy transactions that an application's start has left open on the main thread.

A `scoped_session` belongs to its thread, and begins a transaction at its first query. Tasks that run
on the importing thread would inherit that transaction, so their `Session.begin()` would fail.
Otherwise the transaction would keep its locks for as long as the process runs.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

from mqlite.receiver.reports import log
from mqlite.stores.transactions.orm import driver_connection_of

if TYPE_CHECKING:
    import sqlite3

_IN_FAILED_TRANSACTION: Final = "25P02"


def end_read_transactions(runs_tasks: bool) -> None:
    """Ends this thread's transactions that wrote nothing, and logs why any other stays open."""
    effect = (
        "Tasks share that session, so their Session.begin() will fail"
        if runs_tasks
        else "Nothing will commit it"
    )
    for session in _scoped_sessions():
        if obstacle := _try_end_transaction(session):
            log.warning(
                "the application's import or a start hook has left a transaction of a SQLAlchemy"
                " scoped_session open, and %s. %s, and its locks can block the worker;"
                " call Session.commit() or Session.remove() after using it there",
                obstacle,
                effect,
            )
        elif runs_tasks and session.identity_map:
            _share_loaded_objects(session)


def _scoped_sessions() -> Iterator[Any]:
    """SQLAlchemy has no list of its scoped sessions, so this searches all objects."""
    orm = sys.modules.get("sqlalchemy.orm")
    if orm is None:
        return
    # `isinstance` would read `__class__`, which evaluates an application's lazy proxies.
    for scoped in [each for each in gc.get_objects() if issubclass(type(each), orm.scoped_session)]:
        with suppress(Exception):  # A scope function may need a web request.
            if scoped.registry.has():
                yield scoped()


def _try_end_transaction(session: Any) -> str:
    """Returns why the session's transaction must stay open, or "" if it no longer has one."""
    try:
        transaction = session.get_transaction()
        if transaction is None:
            return ""
        connections = {entry[0] for entry in transaction._connections.values()}
        if session.new or session.dirty or session.deleted or any(map(_has_written, connections)):
            return "it has uncommitted changes"
        origin = getattr(transaction, "origin", None)  # SQLAlchemy 1.4 does not record it.
        if session.in_nested_transaction() or (origin and origin.name != "AUTOBEGIN"):
            return "it was begun explicitly"
        # A rollback would undo settings such as `SET search_path`.
        expires, session.expire_on_commit = session.expire_on_commit, False
        try:  # `_share_loaded_objects` needs the objects' values before it expires them.
            if session.is_active:
                session.commit()
            else:  # A flush has failed.
                session.rollback()
        finally:
            session.expire_on_commit = expires
    except Exception as error:  # Its text could contain the database's address.
        return f"mqlite cannot check whether it has written ({type(error).__name__})"
    return ""


def _has_written(connection: Any) -> bool:
    if connection.dialect.name == "sqlite":
        return _holds_write_lock(driver_connection_of(connection))
    if connection.dialect.name != "postgresql":
        raise NotImplementedError
    try:
        return connection.exec_driver_sql("SELECT txid_current_if_assigned()").scalar() is not None
    except Exception as error:
        diagnostics = getattr(getattr(error, "orig", None), "diag", None)
        if getattr(diagnostics, "sqlstate", "") == _IN_FAILED_TRANSACTION:
            return False  # The server has already discarded any changes.
        raise


def _holds_write_lock(connection: sqlite3.Connection) -> bool:
    """Python does not expose the kind of a transaction, but SQLite refuses a backup during a write.
    So this starts a backup of each attached database, and stops it after one page."""
    import sqlite3  # A broker's worker also runs on a Python without this module.

    if not connection.in_transaction:
        return False
    statuses = set()

    def stop_backup(status: int, remaining: int, total: int) -> None:
        statuses.add(status)
        raise InterruptedError

    for _, name, _ in connection.execute("PRAGMA database_list").fetchall():
        with closing(sqlite3.Connection(":memory:")) as target, suppress(InterruptedError):
            connection.backup(target, pages=1, progress=stop_backup, name=name)
    return not statuses <= {sqlite3.SQLITE_OK, sqlite3.SQLITE_DONE}


def _share_loaded_objects(session: Any) -> None:
    """Keeps the objects that the import has loaded usable, without giving a task's query their old
    values. They stay in the session, because a task may change one of them and commit."""
    sqlalchemy = sys.modules["sqlalchemy"]
    loaded = {state: dict(state.dict) for state in session.identity_map.all_states()}
    log.warning(
        "tasks share %d objects that the application's import or a start hook has loaded in a"
        " SQLAlchemy scoped_session; call Session.remove() there, unless tasks change them",
        len(loaded),
    )
    session.expire_all()
    begin = session.begin

    def begin_after_reads(*args: Any, **kwargs: Any) -> Any:
        """Reading an expired object begins a transaction, which would make `begin` fail."""
        is_savepoint = any((*args, *kwargs.values()))
        if not is_savepoint and not _try_end_transaction(session):
            for instance in session.identity_map.values():
                if sqlalchemy.inspect(instance) in loaded:
                    session.expire(instance)
        return begin(*args, **kwargs)

    def restore_values(_: Any, instance: Any) -> None:
        """An object that has left its session can no longer load its expired values."""
        state = sqlalchemy.inspect(instance)
        values = loaded.pop(state, {})
        for name in values.keys() & state.unloaded:
            sqlalchemy.orm.attributes.set_committed_value(instance, name, values[name])

    session.begin = begin_after_reads
    sqlalchemy.event.listen(session, "persistent_to_detached", restore_values)
