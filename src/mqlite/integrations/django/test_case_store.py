"""The handle that a backend opens inside a `TestCase`.

Such a test never commits, so only Django's own connection sees its tasks. This store runs every
operation on that connection, and has no threads.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, NoReturn, TypeVar

from mqlite.clock import SystemClock
from mqlite.embedded.core import OpenDatabase
from mqlite.embedded.database_holder import DatabaseHolder
from mqlite.embedded.handles import Embedded
from mqlite.embedded.open_options import validate_options
from mqlite.engine.operations import MaintenancePass, Operation
from mqlite.errors import Unsupported
from mqlite.stores import factory
from mqlite.stores.name_cache import NullNameCache
from mqlite.stores.sqlite.location import SqliteLocation
from mqlite.stores.store import Store

T = TypeVar("T")


def open_on_connection(connection: Any, schema: str, options: Any) -> Embedded:
    class Holder(DatabaseHolder):
        def _open_database(self, path_or_url: str | os.PathLike[str]) -> OpenDatabase:
            return OpenDatabase(_TestCaseStore(connection, schema), validate_options(options))

    return Embedded(Holder("", options))


class _TestCaseStore(Store):
    serves_other_threads = False

    def __init__(self, connection: Any, schema: str) -> None:
        # Like a database in memory, the test's transaction cannot be opened a second time.
        super().__init__(
            SqliteLocation(None, "a TestCase's transaction"), None, SystemClock(), None
        )
        self.name_cache = NullNameCache()
        self.applied_migrations = ()
        self._schema = schema
        self._transaction = self.join_transaction(connection)
        if connection.vendor == "postgresql":
            self._transaction.leaves_follow_ups = False

    def join_transaction(self, connection: Any) -> Any:
        return factory.join_transaction(connection, self.clock, self._schema)

    def run(self, operation: Operation[T], *_: Any, **__: Any) -> T:
        self.check_usable()
        return self._run_unchecked(operation)

    async def run_async(self, operation: Operation[T], *_: Any, **__: Any) -> T:
        return self.run(operation)

    def _run_unchecked(self, operation: Operation[T]) -> T:
        result: T = self._transaction.run(operation)
        return result

    def submit_cleanup(self, operation: Operation[Any]) -> None:
        self._run_unchecked(operation)

    def install_maintenance_passes(self, passes: Sequence[MaintenancePass]) -> None:
        self._maintenance = self._create_maintenance(passes)

    def start(self, *, prefer_for_maintenance: bool = False) -> None:
        # Without a commit, no effect reports when work is due.
        self.due_times.invalidate(self.clock.now())
        self._maintenance.run_due()

    def run_overdue_maintenance(self) -> None:
        self.start()

    def _drain(self, timeout: float) -> None:
        """Operations run on their callers' threads, so none is waiting."""

    def _release(self) -> None:
        """The connection belongs to Django."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise Unsupported("this call needs its own connection; use a TransactionTestCase")

    begin = begin_async = submit = vacuum = probe = pool_stats = _status_fields = _refuse
