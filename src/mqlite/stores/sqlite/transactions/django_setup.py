"""Hooks mqlite into a Django connection to SQLite, and reports on that connection's write lock.

mqlite installs a `WriteLockWrapper`, which Django calls for every SQL statement.
`django_write_lock.py` explains why, and describes the wrapper's two modes.

Neither mode applies if the project has set Django's own `transaction_mode` option.

An *alias* is an entry in Django's `DATABASES` setting. Several aliases can refer to the same file,
and then compete for its write lock. An `AliasContext` lets a wrapper find the competing aliases.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any

from mqlite.stores.sqlite.transactions.buffered_cursor import BufferedCursor
from mqlite.stores.sqlite.transactions.django_write_lock import (
    AliasContext,
    AtomicLock,
    WriteLockWrapper,
    find_lock_wrapper,
)
from mqlite.stores.transactions.orm import strip_tracing_proxies


def install_lock_wrapper(
    django_connection: Any, mode: AtomicLock, alias_context: AliasContext | None = None
) -> None:
    """Installs the wrapper on a connection, or updates the settings of the installed wrapper.

    There are two kinds of caller:

    - The project itself, through `mqlite.configure`, passes no `alias_context`. Its `mode` is an
      explicit choice, and always applies.
    - mqlite's automatic setup passes an `alias_context`. Its `mode` applies only if the project has
      made no explicit choice.
    """
    wrapper = find_lock_wrapper(django_connection) or _add_wrapper(django_connection)
    if alias_context is None:  # the project's explicit choice
        wrapper.mode = mode
        wrapper.mode_is_explicit = True
    else:
        wrapper.alias_context = alias_context
        if not wrapper.mode_is_explicit:
            wrapper.mode = mode
    _patch_for_mode(django_connection, wrapper.effective_mode(django_connection))


def _add_wrapper(django_connection: Any) -> WriteLockWrapper:
    wrapper = WriteLockWrapper()
    # Put the wrapper at the front of the list. The application may be inside a
    # `with connection.execute_wrapper(...)` block, which removes the last entry when it exits.
    django_connection.execute_wrappers.insert(0, wrapper)
    django_connection.create_cursor = partial(
        _create_buffered_cursor, django_connection, django_connection.create_cursor
    )
    return wrapper


def _patch_for_mode(django_connection: Any, mode: AtomicLock | None) -> None:
    """Overrides the Django methods that the mode "first_write" needs to change."""
    if mode == "first_write":
        # This Django method sends BEGIN. Disable it, because the wrapper sends BEGIN later.
        django_connection._start_transaction_under_autocommit = lambda: None
        # Let the wrapper detect `select_for_update`, which needs the lock as a write does.
        django_connection.ops.compiler = partial(_get_compiler_class, django_connection.ops)
    else:
        # The mode may have been "first_write" before, so let Django send BEGIN again.
        vars(django_connection).pop("_start_transaction_under_autocommit", None)


def current_lock_settings(
    django_connection: Any, default_alias_context: AliasContext
) -> tuple[AtomicLock, AliasContext]:
    """Returns the wrapper's current mode and alias context, or defaults if they are not set."""
    wrapper = find_lock_wrapper(django_connection) or WriteLockWrapper()
    return wrapper.mode, wrapper.alias_context or default_alias_context


def holds_write_lock(django_connection: Any) -> bool:
    """Whether the connection has an open transaction that holds the write lock."""
    wrapper = find_lock_wrapper(django_connection)
    return wrapper is not None and wrapper.holds_lock(django_connection)


def has_transaction_without_writes(django_connection: Any) -> bool:
    """Whether the connection has an open transaction that has changed no row."""
    wrapper = find_lock_wrapper(django_connection)
    raw_connection = django_connection.connection
    if wrapper is None or not raw_connection.in_transaction:
        return False
    return not wrapper.has_changed_rows(raw_connection)


def release_locks_of_other_aliases(django_connection: Any) -> None:
    """Makes this thread's other aliases give up the write lock, if they have not written yet.

    The wrapper normally does this before each write. But the wrapper sees only statements that go
    through Django's cursors, so call this function before any other write.
    """
    if wrapper := find_lock_wrapper(django_connection):
        wrapper.make_other_aliases_give_up_lock()


def _create_buffered_cursor(
    django_connection: Any, create_cursor: Any, name: str | None = None
) -> BufferedCursor:
    """Replaces Django's `create_cursor`.

    SQLite can refuse a write while a query on the same connection has unread rows. With a
    `BufferedCursor`, the wrapper can load those rows into a buffer before the write.
    """
    return BufferedCursor(create_cursor(name), strip_tracing_proxies(django_connection.connection))


def _get_compiler_class(operations: Any, name: str) -> type:
    """Replaces Django's `DatabaseOperations.compiler`, which returns the class that turns a query
    into SQL."""
    compiler_class: type = type(operations).compiler(operations, name)
    return _add_for_update_detection(compiler_class) if name == "SQLCompiler" else compiler_class


@cache
def _add_for_update_detection(compiler_class: type) -> type:
    """Returns a subclass that notifies the wrapper of each `select_for_update` query.

    Such a query needs the write lock. The wrapper cannot recognize the query from its SQL, because
    Django omits `FOR UPDATE` on SQLite.
    """

    class SQLCompiler(compiler_class):  # type: ignore[misc]  # Django has no types
        def as_sql(self, *args: Any, **kwargs: Any) -> Any:
            if self.query.select_for_update and (wrapper := find_lock_wrapper(self.connection)):
                wrapper.next_is_for_update = True
            return super().as_sql(*args, **kwargs)

    SQLCompiler.__qualname__ = compiler_class.__qualname__  # for its repr
    return SQLCompiler
