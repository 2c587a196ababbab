"""The Django app's configuration, which prepares the databases that hold tasks.

Each mqlite entry in the setting TASKS is a *backend*. A backend's `config.database` names an alias
in the setting DATABASES. This module makes the command `migrate` create mqlite's tables and queues
in those databases.

SQLite files need one more step. Suppose that a Django transaction reads, a worker then commits, and
the Django transaction finally tries to write. SQLite refuses that write. To prevent this, this
module makes Django's transactions take SQLite's write lock early.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import get_commands
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate

from mqlite.integrations.django import test_databases
from mqlite.integrations.django.backend import all_backends, backends_stored_in
from mqlite.integrations.django.checks import check_settings
from mqlite.integrations.django.database import (
    is_supported_database,
    make_sqlite_name_absolute,
    sqlite_path_of,
)
from mqlite.stores import migration_policy
from mqlite.stores.sqlite.connection_state import mark_engine_configured
from mqlite.stores.sqlite.transactions.connection_setup import configure_app_locking
from mqlite.stores.sqlite.transactions.django_write_lock import AliasContext


class MqliteConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    name = "mqlite.integrations.django"
    label = "mqlite"

    def ready(self) -> None:
        connection_created.connect(_configure_connection)
        # On some SQLite versions, mqlite warns when the application commits to the file, unless
        # this process has a connection that mqlite has configured. An idle worker has no Django
        # connection open, and would warn about the commits of web requests. This call prevents it.
        mark_engine_configured(self)
        # `pre_migrate` is needed because migrations and other apps' `post_migrate` receivers may
        # enqueue tasks. `post_migrate` is needed because Django's `flush` sends only that signal.
        pre_migrate.connect(_migrate, sender=self)
        post_migrate.connect(_migrate, sender=self)
        checks.register(check_settings)
        # If an earlier app in INSTALLED_APPS has its own `migrate` command, Django prefers that
        # command. Make Django use mqlite's command instead, which extends the other app's.
        get_commands()["migrate"] = self.name
        # Ignore invalid settings here. Django's system checks report them later.
        with suppress(ImproperlyConfigured):
            _configure_existing_databases()
            test_databases.install()


def _configure_existing_databases() -> None:
    """Makes the paths of existing SQLite files absolute, and configures connections that are
    already open.

    An absolute path still leads to the same file after the current directory changes. A file that
    does not exist yet gets its absolute path at the first connection.
    """
    for backend in all_backends():
        file = _sqlite_file_of(backend.config.database)
        if file and file.exists():
            for settings in connections.settings.values():
                if settings["NAME"] and sqlite_path_of(settings).resolve() == file:
                    make_sqlite_name_absolute(settings)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:  # an earlier app made a query at startup
            _configure_connection(connection)


def _sqlite_file_of(alias: str) -> Path | None:
    """The resolved path of the database, if it is a SQLite file."""
    if alias not in connections:
        return None
    connection = connections[alias]
    if connection.vendor != "sqlite" or not is_supported_database(connection):
        return None
    return sqlite_path_of(connection.settings_dict).resolve()


def _configure_connection(connection: Any, **_: Any) -> None:
    """Makes a new connection take the write lock early, if its database is a SQLite file that holds
    tasks.

    The connection's alias need not be a backend's alias. Two aliases can name the same file, and
    the workers' commits affect both.
    """
    if connection.vendor != "sqlite" or not is_supported_database(connection):
        return
    file = sqlite_path_of(connection.settings_dict).resolve()
    for backend in all_backends():
        if (
            backend.config.database == connection.alias
            or _sqlite_file_of(backend.config.database) == file
        ):
            make_sqlite_name_absolute(connection.settings_dict)
            alias_context = AliasContext(
                file=file,
                is_queue_alias=bool(backends_stored_in(connection)),
                list_thread_connections=partial(connections.all, initialized_only=True),
            )
            configure_app_locking(connection, backend.config.sqlite_lock, alias_context)
            return


def _migrate(using: str, signal: object, **_: Any) -> None:
    """Creates or updates mqlite's tables and queues in the database with the alias `using`."""
    for backend in backends_stored_in(connections[using]):
        # Opening creates or updates the tables and queues. Django's `flush` must not upgrade them.
        with migration_policy.using("explicit" if signal is pre_migrate else "create"):
            backend.open().close()
