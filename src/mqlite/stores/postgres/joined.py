"""Operations on a connection the caller already has, inside the caller's transaction.

Each runs in a savepoint, so that one that fails leaves the transaction usable. Receivers are woken by
a notification that the server sends with the commit, and forgets with a rollback.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

import psycopg
from psycopg import errors

from mqlite.clock import Clock
from mqlite.engine.migrations import UNFINISHED, migrations, unfinished_copy
from mqlite.engine.steps import Operation, Ready, Signal, Unrouted
from mqlite.errors import (
    InvalidArgument,
    SchemaMismatch,
    TransactionConflict,
    TransactionNotWritable,
)
from mqlite.stores.effects import report
from mqlite.stores.postgres import fence, settings
from mqlite.stores.postgres.caller_connections import PostgresCaller, recognise
from mqlite.stores.postgres.connections import Connection, check_schema
from mqlite.stores.postgres.failures import IN_THE_WAY, overtaken, reraise
from mqlite.stores.postgres.greenlet_bridge import run_awaiting
from mqlite.stores.postgres.name_cache import SharedNames
from mqlite.stores.postgres.notifications.channels import (
    FOLLOW_UP,
    NOTIFY,
    common_channel,
    notifications,
)
from mqlite.stores.postgres.notifications.wakeups import has_follow_ups
from mqlite.stores.postgres.runner import PostgresRunner, qualified
from mqlite.stores.store import AsyncJoinedTransaction
from mqlite.stores.transactions.orm import is_async

T = TypeVar("T")

SELECT_TABLES: Final = f"""
    SELECT CASE WHEN NOT {settings.READ_COMMITTED} THEN current_setting('transaction_isolation') END,
           {settings.UNSUPPORTED}, count(*),
           to_regclass('{UNFINISHED}') IS NOT NULL, current_database()::text,
           'mqlite_messages'::regclass::oid::bigint, min(applied_at)
      FROM mqlite_ledger
"""
_SET_ENCODING: Final = "SELECT FROM set_config('client_encoding', $1, true)"


class Tables(NamedTuple):
    """What tells a queue's tables from all others."""

    database: str
    table: int
    made_at: int


def find_tables(connection: Connection, schema: str) -> Tables:
    """Where the tables are that the connection finds in this schema."""
    [(_, _, _, _, *found)] = connection.execute(qualified(schema, SELECT_TABLES)).fetchall()
    return Tables(*found)


class JoinedRunner(PostgresRunner):
    """One whose transaction the caller has begun, and will end."""

    @property
    def in_transaction(self) -> bool:
        return True


class PostgresJoined:
    """A `JoinedTransaction`. For an async connection it runs within `run_awaiting`."""

    def __init__(
        self,
        connection: Any,
        clock: Clock,
        schema: str,
        tables: Tables | None = None,
        announce: Callable[[], None] = lambda: None,
        on_follow_up: Callable[[], None] = lambda: None,
    ) -> None:
        """`tables` is which ones they have to be, if that is known. `announce` is called before every
        operation; it raises where the queue takes no work."""
        self._connection = connection
        self._clock = clock
        self._schema = schema
        self._tables = tables
        self._announce = announce
        self._on_follow_up = on_follow_up

    @cached_property
    def caller(self) -> PostgresCaller:
        """Raises InvalidArgument where the connection cannot be joined."""
        return recognise(self._connection)

    def run(self, operation: Operation[T], *, again: bool = False) -> T:
        self._announce()
        self.caller.check()
        caller: Any = self.caller  # it has what a runner needs of a connection
        try:
            stored_as, encoding = map(self.caller.setting, ("server_encoding", "client_encoding"))
        except psycopg.Error as closed:
            reraise(closed)
        runner = JoinedRunner(caller, self._clock, SharedNames(), self._schema, encoding=stored_as)
        try:
            runner.execute("SAVEPOINT joined_by_mqlite")
            if encoding != "UTF8":  # a rollback to the savepoint restores it, too
                runner.execute(_SET_ENCODING, ("UTF8",))
            self._check_tables(runner, writes=not operation.reads)
            result = runner.run(operation)
            self._tell(runner)
            if encoding != "UTF8":
                runner.execute(_SET_ENCODING, (encoding,))
            runner.execute("RELEASE SAVEPOINT joined_by_mqlite")
        except BaseException as error:
            _undo(runner)
            if overtaken(error) and not again:
                return self.run(operation, again=True)
            self._reraise(error)
        return result

    def _check_tables(self, runner: PostgresRunner, *, writes: bool) -> None:
        if writes:
            runner.execute(fence.SHARED_IN_ANY_SCHEMA)
        [(isolation, unsupported, version, unfinished, *found)] = runner.execute(SELECT_TABLES)
        if unfinished:
            raise unfinished_copy(f"the schema {self._schema!r}")
        settings.check_supported(unsupported)
        if isolation and writes:
            raise InvalidArgument(
                f"the transaction's isolation level is {isolation.upper()}: a queue can only be "
                "joined in READ COMMITTED; set that level explicitly if "
                "default_transaction_isolation differs"
            )
        if version != len(migrations()):
            raise SchemaMismatch(
                f"the queue in schema {self._schema!r} is from another version of mqlite: use the "
                "same one in every process"
            )
        if self._tables not in (None, Tables(*found)):
            raise InvalidArgument(
                f"connection is to the database {found[0]!r}, and the queue is in another one"
            )

    def _tell(self, runner: PostgresRunner) -> None:
        effects = runner.take_effects()
        ready = set()
        if has_follow_ups(effects):
            ready.add(FOLLOW_UP)
            self._on_follow_up()
        for effect in effects:
            if isinstance(effect, Ready):
                ready.add(str(effect.queue_id))
            elif isinstance(effect, Signal):
                ready.add(str(-effect.channel))
            elif isinstance(effect, Unrouted):
                report(logging.getLogger("mqlite"), effect)
        if ready and not self.caller.two_phase():
            runner.execute(NOTIFY, notifications(common_channel(self._schema), ready))

    def _reraise(self, error: BaseException) -> NoReturn:
        """Raise what the error means to somebody whose transaction is joined."""
        if isinstance(error, errors.UndefinedTable | errors.InvalidSchemaName):
            raise SchemaMismatch(
                f"the schema {self._schema!r} of this database holds no queue; give mqlite.outbox"
                " the schema= of the queue's URL, or create one here with"
                f" mqlite.open('postgresql://...?schema={self._schema}')"
            ) from error
        if isinstance(error, IN_THE_WAY):
            raise TransactionConflict(
                "another transaction conflicts with this one: roll it back, and retry the whole "
                "transaction"
            ) from error
        if isinstance(error, errors.ReadOnlySqlTransaction):
            raise TransactionNotWritable(
                "the transaction is read-only: explicitly, by default_transaction_read_only, or "
                "because the server is a standby"
            ) from error
        reraise(error)


class AsyncPostgresJoined(AsyncJoinedTransaction):
    """A `PostgresJoined` whose connection is awaited."""

    def __init__(self, joined: PostgresJoined) -> None:
        self._joined = joined

    async def run(self, operation: Operation[T]) -> T:
        return await run_awaiting(self._joined.run, operation)


def _undo(runner: PostgresRunner) -> None:
    """Back to before the operation. Whoever was interrupted does not know whether the savepoint is
    there; to name one that is not would be the end of the transaction, but for another savepoint."""
    with suppress(psycopg.Error):
        runner.execute("SAVEPOINT undone_by_mqlite")
    try:
        runner.execute("ROLLBACK TO SAVEPOINT joined_by_mqlite")
        runner.execute("RELEASE SAVEPOINT joined_by_mqlite")
    except psycopg.Error:
        with suppress(psycopg.Error):
            runner.execute("ROLLBACK TO SAVEPOINT undone_by_mqlite")
            runner.execute("RELEASE SAVEPOINT undone_by_mqlite")


def join(
    connection: Any,
    clock: Clock,
    schema: str,
    tables: Tables | None = None,
    announce: Callable[[], None] = lambda: None,
    on_follow_up: Callable[[], None] = lambda: None,
) -> PostgresJoined | AsyncPostgresJoined:
    """The caller's transaction in the database of a queue. Raises InvalidArgument."""
    check_schema(schema)
    joined = PostgresJoined(connection, clock, schema, tables, announce, on_follow_up)
    if is_async(connection):
        return AsyncPostgresJoined(joined)
    _ = joined.caller
    return joined
