"""Adapts how Django creates, clones and flushes a test database that holds tasks.

The mixins extend `connection.creation`, which only test runners use.
"""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.creation import BaseDatabaseCreation
from django.db.backends.signals import connection_created

from mqlite.integrations.django import job_handles, test_workers
from mqlite.integrations.django.backend import all_backends
from mqlite.integrations.django.database import is_in_test_case, sqlite_path_of
from mqlite.stores.transactions.orm import strip_tracing_proxies

_DIRECTORY_PREFIX: Final = "mqlite-django-test-"
_CATALOG_TABLES: Final = ("mqlite_queues", "mqlite_topics", "mqlite_subscriptions")
"""A flush keeps these tables, because open handles cache their rows."""


def install() -> None:
    """Extends the aliases that hold tasks, and those that share their test databases."""
    for backend in all_backends():
        if backend.config.database not in connections:
            continue
        test_workers.note_real_database(backend.config.database)
        for connection in map(connections.__getitem__, _sharing_aliases(backend.config.database)):
            mixin = {"sqlite": _FileCreation, "postgresql": _Creation}.get(connection.vendor)
            if mixin is None:
                continue
            creation = connection.creation
            if not isinstance(creation, mixin):
                creation.__class__ = type("DatabaseCreation", (mixin, type(creation)), {})
            creation.task_schemas |= {backend.config.schema}


def _sharing_aliases(alias: str) -> list[str]:
    def identity(alias: str) -> object:
        primary = connections.settings[alias]["TEST"]["MIRROR"] or alias
        settings = connections.settings.get(primary)
        if settings and settings["TEST"]["NAME"] not in (None, "", ":memory:"):
            return settings["HOST"], settings["PORT"], str(settings["TEST"]["NAME"])
        return primary

    return [each for each in connections if identity(each) == identity(alias)]


class _Creation(BaseDatabaseCreation):  # type: ignore[misc]  # Django has no types
    """Makes the flush after each `TransactionTestCase` delete the tasks too."""

    task_schemas: frozenset[str] = frozenset()

    def create_test_db(self, *args: Any, **kwargs: Any) -> Any:
        name = super().create_test_db(*args, **kwargs)
        self._adapt_connection()
        return name

    def clone_test_db(self, *args: Any, **kwargs: Any) -> None:
        job_handles.close_all()  # PostgreSQL copies no database that has sessions.
        super().clone_test_db(*args, **kwargs)

    def destroy_test_db(self, *args: Any, **kwargs: Any) -> None:
        job_handles.close_all()  # PostgreSQL drops no database that has sessions.
        super().destroy_test_db(*args, **kwargs)
        test_workers.forget_test_database(self.connection.alias)

    def setup_worker_connection(self, worker_id: int) -> None:
        if self.connection.vendor == "sqlite":
            # SQLite's own method would move a spawned process's clone into memory.
            BaseDatabaseCreation.setup_worker_connection(self, worker_id)
        else:
            super().setup_worker_connection(worker_id)
        self._adapt_connection()

    def _adapt_connection(self) -> None:
        test_workers.note_test_database(self.connection.alias)
        # No signal would do: with `available_apps` or `serialized_rollback`, a flush sends none.
        test_name = self.connection.settings_dict["NAME"]
        self.connection.ops.execute_sql_flush = partial(self._flush, test_name)

    def _flush(self, test_name: object, statements: list[str]) -> None:
        from mqlite.stores.copied_tables import tables_to_copy

        connection = self.connection
        if connection.settings_dict["NAME"] == test_name:
            schemas = ["main"] if connection.vendor == "sqlite" else self.task_schemas
            statements = statements + [
                f'DELETE FROM "{schema}".{table.name}'
                for schema in schemas
                for table in reversed(tables_to_copy())
                if table.name not in _CATALOG_TABLES
            ]
        type(connection.ops).execute_sql_flush(connection.ops, statements)


class _FileCreation(_Creation):
    """Replaces a SQLite database in memory, which workers cannot open, with a temporary file."""

    @property
    def _replaces_memory(self) -> bool:
        return bool(self.is_in_memory_db(super()._get_test_db_name()))

    @cached_property
    def _temporary_file(self) -> str:
        directory = tempfile.mkdtemp(prefix=_DIRECTORY_PREFIX)
        atexit.register(_remove_directory, directory, os.getpid())
        return os.path.join(directory, "test.sqlite3")

    def _get_test_db_name(self) -> Any:
        return self._temporary_file if self._replaces_memory else super()._get_test_db_name()

    def _create_test_db(self, *args: Any, **kwargs: Any) -> Any:
        if not self._replaces_memory:
            return super()._create_test_db(*args, **kwargs)
        # SQLite's own `close` would keep a connection to a NAME in memory.
        BaseDatabaseWrapper.close(self.connection)
        connection_created.connect(_skip_disk_syncs)
        return self._temporary_file

    def _adapt_connection(self) -> None:
        super()._adapt_connection()
        connection_created.connect(_skip_disk_syncs)
        if self._replaces_memory:
            self.connection.close = partial(self._close_outside_test_case, self.connection.close)

    def _close_outside_test_case(self, close: Callable[[], None]) -> None:
        """Django never closes a database in memory, and tested code may rely on that."""
        if not is_in_test_case(self.connection):
            close()

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        """Django would copy the file without the commits in its write-ahead log."""
        name = self.get_test_db_clone_settings(suffix)["NAME"]
        self._destroy_test_db(name, verbosity)
        self.connection.ensure_connection()
        with closing(self.connection.Database.connect(name, uri=True)) as clone:
            self.connection.connection.backup(strip_tracing_proxies(clone))
        self.connection.close()

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        file = sqlite_path_of({"NAME": test_database_name})
        for suffix in ("", "-wal", "-shm", ".lock"):
            Path(f"{file}{suffix}").unlink(missing_ok=True)


def _skip_disk_syncs(connection: Any, **_: Any) -> None:
    if connection.vendor == "sqlite" and sqlite_path_of(connection.settings_dict).match(
        f"{_DIRECTORY_PREFIX}*/*"
    ):
        connection.connection.execute("PRAGMA synchronous = OFF")


def _remove_directory(directory: str, owner_pid: int) -> None:
    if os.getpid() == owner_pid:
        shutil.rmtree(directory, ignore_errors=True)
