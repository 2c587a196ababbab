"""Lets a Django project keep its own tables in the same SQLite file as Celery's queues and results.

Only one connection at a time can write to the file: the connection that holds the *write lock*.
Sharing the file therefore causes two problems, which this module solves:

- SQLite refuses a transaction's write if another connection has committed since the transaction's
  first read. Celery's workers commit constantly, so the project's transactions would often fail.
  This module therefore configures Django's connections to take the write lock early.
- Sending a task also needs the write lock. If an `atomic` block holds the lock and sends a task on
  a second connection, the block deadlocks. `find_connection_with_write_lock` returns the block's
  own connection, so that the caller can send the task on that connection instead.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from mqlite.integrations import celery_plugin
from mqlite.integrations.celery import urls
from mqlite.integrations.celery.directories import app_directory
from mqlite.stores.relative_paths import using_base_directory
from mqlite.stores.transactions.orm import strip_tracing_proxies

_FILE_ATTRIBUTE: Final = "_mqlite_celery_file"
"""The name of an attribute that this module sets on each Django connection that it configures. The
attribute holds the resolved path of the connection's file."""

_celery_files: Final[set[str]] = set()
"""The resolved paths of the files that Celery has used in this process."""


def register_celery_file(path: str) -> None:
    """Records that Celery uses this file, and configures this thread's open Django connections to
    the file. Later connections are configured when they connect."""
    _celery_files.add(os.path.realpath(path))
    for connection in _open_connections():
        celery_plugin.on_django_connection(connection)


def configure_if_shared(connection: Any, file: str, apps: list[Any]) -> None:
    """Configures the locking of a Django connection to `file`, if Celery uses that file too."""
    if isinstance(
        raw_connection := strip_tracing_proxies(connection.connection), sqlite3.Connection
    ):
        # A relative NAME no longer leads to the connection's file after a change of directory.
        _, _, path = sqlite3.Cursor(raw_connection).execute("PRAGMA database_list").fetchall()[0]
        file = os.path.realpath(os.fsdecode(path))
    if file in _celery_files or any(file in _sqlite_files_of(app) for app in apps):
        _configure_locking(connection, file)


def _sqlite_files_of(app: Any) -> set[str]:
    """Returns the paths of the SQLite files that hold a Celery app's queues and results."""
    files: set[str] = set()
    for url in celery_plugin.mqlite_urls(app.conf):
        if url.startswith("mqlite+sqlite:"):
            with suppress(ImproperlyConfigured), using_base_directory(app_directory(app)):
                files.add(os.path.realpath(urls.parse_url(url).location))
    return files


def _configure_locking(connection: Any, file: str) -> None:
    """Makes the connection's transactions take the write lock early."""
    from mqlite.stores.sqlite.connection_state import mark_engine_configured
    from mqlite.stores.sqlite.transactions import connection_setup, django_setup, django_write_lock

    connections = sys.modules["django.db"].connections
    # mqlite may warn about commits from connections that it has not configured. Record that
    # Django's connections are configured. The record lasts as long as the object that is passed, so
    # pass the global `connections` and not this one connection.
    mark_engine_configured(connections)
    setattr(connection, _FILE_ATTRIBUTE, file)
    # An alias is an entry in Django's DATABASES setting. Several aliases can name the same file,
    # and then compete for its write lock. `AliasContext` lets this connection find its competitors.
    default_context = django_write_lock.AliasContext(
        file=Path(file),
        is_queue_alias=False,  # this connection gets no priority over the others
        list_thread_connections=partial(connections.all, initialized_only=True),
    )
    # If mqlite is in the project's INSTALLED_APPS, the connection may already have lock settings.
    # Keep those settings, and use `default_context` only as a fallback.
    lock_mode, alias_context = django_setup.current_lock_settings(connection, default_context)
    connection_setup.configure_app_locking(connection, lock_mode, alias_context)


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
