"""The runners of operations in an application's transaction, and what they remember of its schema.

The application may use any database or schema in each call. So a cached queue is valid only together
with a *stamp*, which changes with the database, the tables, their migration and the catalog.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

from mqlite.engine.catalog import Queue
from mqlite.engine.migrations import UNFINISHED_COPY_TABLE
from mqlite.engine.operations import Insert, Operation, Row, SingleMessage
from mqlite.stores.driver import AnySql, Driver
from mqlite.stores.postgres import autocommit_send, settings
from mqlite.stores.postgres.autocommit_runner import NeedsTransaction
from mqlite.stores.postgres.clock import TIME_NS_SQL, DatabaseClock
from mqlite.stores.postgres.locking import catalog_lock
from mqlite.stores.postgres.name_cache import SharedNameCache
from mqlite.stores.postgres.pipeline import PipelinedQuery
from mqlite.stores.postgres.runner import MAX_INSERT_ROWS, PostgresRunner
from mqlite.stores.postgres.statements import qualify_tables

T = TypeVar("T")

SAVEPOINT: Final = "SAVEPOINT joined_by_mqlite"
RELEASE: Final = "RELEASE SAVEPOINT joined_by_mqlite"
STAMP_SQL: Final = """(
    SELECT md5(concat_ws(' ', current_database(), 'mqlite_messages'::regclass::oid, min(applied_at),
                         max(version), (SELECT max(xmin::text) FROM mqlite_catalog),
                         nullif(current_setting('mqlite.own_stamp', true), '')))
      FROM mqlite_ledger)"""
"""`xmin` identifies the catalog's last change. Unlike the catalog version, it exists after every
migration, and does not repeat after a failover."""
SET_OWN_STAMP: Final = "SELECT set_config('mqlite.own_stamp', gen_random_uuid()::text, true)"
"""Follows a new queue, which only its own transaction may find in the cache, because it can roll back."""
_GUARD: Final = f"""
    SELECT WHERE {STAMP_SQL} = $1::text::json ->> 0 AND {catalog_lock.LOCK_SHARED_AS_CONDITION}
       AND {settings.IS_READ_COMMITTED_SQL} AND {settings.UNSUPPORTED_SETTING_SQL} IS NULL
       AND to_regclass('{UNFINISHED_COPY_TABLE}') IS NULL
       AND coalesce({TIME_NS_SQL} / 1000000 - ($1::text::json ->> 1)::bigint, 0) BETWEEN 0 AND 250"""
"""Has a row only if the checks that gave the stamp would pass again. `$1` is a JSON list of the stamp,
and of the time in milliseconds if that is an estimate which nothing else corrects."""


class CheckedSchema(NamedTuple):
    """A schema that has passed the checks of an earlier call."""

    stamp: str
    names: SharedNameCache
    clock: DatabaseClock


class JoinedRunner(PostgresRunner):
    """Executes an operation's SQL inside a transaction that the application begins and ends."""

    @property
    def in_transaction(self) -> bool:
        return True  # so the base class never sends BEGIN

    def _finish_operation(self) -> None:
        """The last writes go with the release of the savepoint."""


class SingleInsertRunner(JoinedRunner):
    """Runs a send that needs one INSERT, which also repeats the checks of `CheckedSchema`."""

    def try_run(
        self,
        operation: Operation[T],
        stamp: str,
        notify: Callable[[PostgresRunner], None],
        *,
        checks_clock: bool,
    ) -> T:
        """Sets and releases the savepoint itself. Raises NeedsTransaction if it has written nothing,
        because the operation needs other statements, or because a check has failed."""
        self.is_outside_transaction = True
        self._notify = notify
        self._guard_parameter = json.dumps([stamp, self.now() if checks_clock else None])
        return Driver.run(self, operation)

    def resolve_name(self, name: Any, expects_topic: bool = False) -> Queue:
        if not isinstance(found := super().resolve_name(name, expects_topic), Queue):
            raise NeedsTransaction
        return found

    def insert_single_message(self, message: SingleMessage) -> int:
        queue_id, *_ = message.row
        queue = self.catalog.get_queue_by_id(queue_id)
        if message.fifo_group is not None or queue is None:
            raise NeedsTransaction
        sql, parameters = autocommit_send.build(
            message, queue.name, _GUARD, self._guard_parameter, sets_lock_timeout=False
        )
        [seq] = self._insert_guarded(qualify_tables(self._schema, sql), parameters)
        return seq

    def _execute_final(self, final: AnySql, needs_only_lock_timeout: bool = False) -> list[Any]:
        if not isinstance(final, Insert) or len(final.rows) > MAX_INSERT_ROWS:
            raise NeedsTransaction
        sql, parameters = self._render_insert(final, final.rows, _GUARD)
        return self._insert_guarded(sql, [self._guard_parameter, *parameters])

    def _insert_guarded(self, sql: str, parameters: Sequence[Any]) -> list[int]:
        rows: list[Row] = []
        self._sender.add(PipelinedQuery(SAVEPOINT))
        self._sender.add(PipelinedQuery(sql, parameters, on_rows=rows.extend))
        self._notify(self)
        self._sender.add(PipelinedQuery(RELEASE))
        self._sender.flush()
        if not rows:
            raise NeedsTransaction
        return [int(seq) for (seq,) in rows]

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise NeedsTransaction

    _add = _query_raw = _execute_many = _refuse
