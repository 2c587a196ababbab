"""Lets a Django site share its SQLite file with Celery's queues and results.

SQLite refuses a transaction's write if another connection has committed since the transaction's
first read. Workers commit constantly, so the site's transactions would often fail. To prevent that,
this module *prepares* the site's connections: it makes their transactions take the write lock
early, as mqlite's Django app does.

An `atomic` block that holds the write lock would deadlock if it sent a task on another connection.
So `find_connection_with_write_lock` finds the block's connection, and the task is sent in its transaction.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from celery._state import _get_active_apps
from celery.exceptions import ImproperlyConfigured

from mqlite.errors import InvalidArgument
from mqlite.integrations.celery import settings
from mqlite.integrations.celery.directories import app_directory
from mqlite.stores.relative_paths import using_base_directory

_FILE_ATTRIBUTE: Final = "_mqlite_celery_file"
"""The attribute of a prepared connection that holds its resolved path."""

_celery_files: Final[set[str]] = set()
"""The resolved paths of the files that Celery has used in this process."""


def register_celery_file(path: str) -> None:
    """Registers a file that Celery uses, and prepares this thread's open Django connections to it.
    Later connections are prepared when they connect."""
    _celery_files.add(os.path.realpath(path))
    for connection in _open_connections():
        if connection.vendor == "sqlite":
            prepare_if_shared(connection)


def prepare_if_shared(connection: Any) -> None:
    """Prepares a Django connection if Celery uses the same SQLite file."""
    from mqlite.stores.sqlite.caller_connections import main_database_path
    from mqlite.stores.transactions.orm import strip_tracing_proxies

    if connection.is_in_memory_db():
        return
    raw_connection = strip_tracing_proxies(connection.connection)
    try:
        file = os.path.realpath(main_database_path(raw_connection))
    except InvalidArgument:  # a temporary database has no path
        return
    if file in _celery_files or any(
        file in _files_of(app, raw_connection) for app in [*_get_active_apps()]
    ):
        _prepare(connection, file)


def _files_of(app: Any, raw_connection: sqlite3.Connection) -> set[str]:
    """Returns the SQLite files that a Celery app uses.

    Reading an app's settings runs its configuration hooks. To avoid that side effect, an
    unconfigured app is skipped unless this database has mqlite's tables.
    """
    files: set[str] = set()
    if app.configured or _has_mqlite_tables(raw_connection):
        for url in (app.conf.broker_read_url, app.conf.broker_write_url, app.conf.result_backend):
            if isinstance(url, str) and url.startswith("mqlite+sqlite:"):
                with suppress(ImproperlyConfigured), using_base_directory(app_directory(app)):
                    files.add(os.path.realpath(settings.parse_url(url).location))
    return files


def _has_mqlite_tables(raw_connection: sqlite3.Connection) -> bool:
    with suppress(sqlite3.Error):  # the site's own first query will report the error
        query = "SELECT 1 FROM sqlite_master WHERE name = 'mqlite_ledger'"
        return bool(sqlite3.Cursor(raw_connection).execute(query).fetchall())
    return False


def _prepare(connection: Any, file: str) -> None:
    from mqlite.stores.sqlite.caller_connections import mark_engine_configured
    from mqlite.stores.sqlite.transactions import connection_setup, django_setup

    connections = sys.modules["django.db"].connections
    # Record Django as a source of prepared connections, even while none of them is open.
    mark_engine_configured(connections)
    setattr(connection, _FILE_ATTRIBUTE, file)
    # The locking needs an `AliasContext`: the file, whether mqlite's queues use this connection's
    # alias in DATABASES (False), and a function that lists the thread's connections.
    aliases = django_setup.AliasContext(
        Path(file), False, partial(connections.all, initialized_only=True)
    )
    # `current_lock_settings` keeps any lock mode and `AliasContext` that mqlite's Django app has already set.
    connection_setup.configure_app_locking(
        connection, *django_setup.current_lock_settings(connection, aliases)
    )


def find_connection_with_write_lock(path: str) -> Any:
    """Returns this thread's connection whose transaction holds the file's write lock, or None."""
    for connection in _open_connections():
        file = getattr(connection, _FILE_ATTRIBUTE, None)
        if file and connection.connection.in_transaction and file == os.path.realpath(path):
            from mqlite.stores.sqlite.transactions import django_setup

            if django_setup.holds_write_lock(connection):
                return connection
    return None


def _open_connections() -> list[Any]:
    """Returns this thread's open Django connections.

    It avoids loading Django's settings, because a program may import Django without using it.
    """
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    # `settings` is a cached property, so it appears in `vars` only after Django has loaded it.
    if connections is None or "settings" not in vars(connections):
        return []
    return [
        each
        for each in connections.all(initialized_only=True)
        if each.connection is not None and not each.closed_in_transaction
    ]
