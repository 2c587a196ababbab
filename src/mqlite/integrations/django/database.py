"""Accesses mqlite's tables through Django's database connections.

Using those connections lets the application enqueue tasks in its own transactions, and see them
before it commits. An `alias` is a key of Django's DATABASES setting.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import quote, urlencode, urlsplit
from urllib.request import url2pathname

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from mqlite.clock import SystemClock
from mqlite.engine.activity import timeline
from mqlite.engine.admin import queues
from mqlite.engine.jobs import job_tracking
from mqlite.engine.messages.views import browse
from mqlite.engine.migrations import load_migrations
from mqlite.engine.names import check_name
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Operation, OperationSteps, Statement, operation
from mqlite.errors import InvalidArgument, MqliteError, NotFound, SchemaMismatch, Unavailable
from mqlite.runtime.links import install_hint
from mqlite.stores import factory
from mqlite.stores.sqlite.caller_connections import main_database_path
from mqlite.stores.sqlite.connection import open_reader
from mqlite.stores.sqlite.fork_safety import delay_forks
from mqlite.stores.sqlite.location import SqliteLocation
from mqlite.stores.sqlite.transactions import django_setup
from mqlite.stores.store import AsyncJoinedTransaction
from mqlite.stores.transactions.orm import strip_tracing_proxies
from mqlite.types.activity import JobAttempt
from mqlite.types.jobs import Job
from mqlite.types.messages import MessageData
from mqlite.types.queues import QueueInfo

T = TypeVar("T")

_COUNT_MIGRATIONS: Final = Sql.no_lock("SELECT count(*) FROM mqlite_ledger")
"""`mqlite_ledger` has a row for each of mqlite's migrations that has been applied."""


class StoredJob(NamedTuple):
    job: Job
    message: MessageData | None
    """The job's message, if that still exists."""
    attempts: list[JobAttempt]
    """The job's attempts. The list is left empty if no attempt can have failed."""


def is_supported_database(connection: Any) -> bool:
    is_sqlite_file = connection.vendor == "sqlite" and not connection.is_in_memory_db()
    return bool(is_sqlite_file or connection.vendor == "postgresql")


def _supported_connection(alias: str) -> Any:
    if alias not in connections or not is_supported_database(connections[alias]):
        raise ImproperlyConfigured(
            f"mqlite keeps tasks in DATABASES[{alias!r}], which must be PostgreSQL or a SQLite file;"
            " for tests on SQLite, give it a TEST NAME: 'TEST': {'NAME': 'test.db'}"
        )
    return connections[alias]


def _refuse_psycopg2(connection: Any) -> None:
    if connection.Database.__name__ == "psycopg2":
        raise ImproperlyConfigured(
            "mqlite needs psycopg 3, and this project uses psycopg2. Install the postgres extra:"
            f" {install_hint('postgres')}. Django then uses psycopg 3 too, with the same ENGINE"
        )


def sqlite_path_of(settings: dict[str, Any]) -> Path:
    """Returns the file of a SQLite database, whose NAME is a path or a `file:` URI."""
    name = str(settings["NAME"])
    return Path(url2pathname(urlsplit(name).path) if name.startswith("file:") else name)


def make_sqlite_name_absolute(settings: dict[str, Any]) -> None:
    """Makes the NAME of a SQLite database absolute.

    Django reconnects after each request and task, so after a `chdir` a relative NAME would no
    longer refer to the file that holds the tasks.
    """
    name = str(settings["NAME"])
    file = sqlite_path_of(settings)
    if name and not file.is_absolute():
        file = file.absolute()
        query = urlsplit(name).query
        settings["NAME"] = f"{file.as_uri()}?{query}" if name.startswith("file:") else str(file)


def mqlite_location_of(alias: str, schema: str) -> str:
    """Returns the location of this database for `mqlite.open`. It might contain a password."""
    connection = _supported_connection(alias)
    if connection.vendor == "sqlite":
        make_sqlite_name_absolute(connection.settings_dict)
        return str(connection.settings_dict["NAME"])
    _refuse_psycopg2(connection)
    with factory.explain_missing_postgres_extra():
        from psycopg import pq

    libpq_keywords = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
    parameters = connection.get_connection_params()
    query = {
        name: parameters[name]
        for name in parameters
        if name in libpq_keywords and parameters[name] is not None
    }
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        query["options"] = f"{query.get('options', '')} -c role={role}"
    return f"postgresql:///?{urlencode(query | {'schema': schema}, quote_via=quote)}"


@contextmanager
def ensure_transaction(alias: str) -> Generator[Any]:
    """Yields the connection, in its open transaction or else in a new one for the block."""
    connection = _supported_connection(alias)
    connection.validate_no_broken_transaction()
    autocommit = connection.get_autocommit()
    # Another alias may refer to the same SQLite file. This thread's transaction on that alias can
    # hold the write lock without having written. Release that lock, or our write would wait for it.
    django_setup.release_locks_of_other_aliases(connection)
    if autocommit:
        with _read_committed(connection), transaction.atomic(alias):
            yield connection
    else:
        yield connection


@contextmanager
def _read_committed(connection: Any) -> Generator[None]:
    """On PostgreSQL, sets the isolation level to READ COMMITTED for the block. Use it only around
    a transaction that mqlite begins for itself. The project's own level is restored afterwards."""
    if connection.vendor != "postgresql":
        yield
        return
    _refuse_psycopg2(connection)
    with factory.explain_missing_postgres_extra():
        from psycopg import Error, IsolationLevel

    driver = connection.connection
    level = driver.isolation_level
    with suppress(Error):  # Django reports a broken connection when the transaction begins
        driver.isolation_level = IsolationLevel.READ_COMMITTED
    try:
        yield
    finally:
        with suppress(Error):
            driver.isolation_level = level


@contextmanager
def _connection_for_reading(alias: str) -> Generator[Any]:
    """Yields a connection that sees both this thread's uncommitted tasks and the workers'
    commits."""
    connection = _supported_connection(alias)
    if connection.vendor != "sqlite":
        with ensure_transaction(alias):
            yield connection
        return
    connection.validate_no_broken_transaction()
    connection.ensure_connection()
    if django_setup.has_transaction_without_writes(connection):
        # mqlite configures Django's transactions to take the write lock early, even for a read.
        # That would block the workers, so read on a separate connection. The open transaction has
        # written nothing, so the separate connection sees all tasks.
        raw_connection = strip_tracing_proxies(connection.connection)
        file = SqliteLocation(main_database_path(raw_connection))
        with delay_forks(), closing(open_reader(file)) as reader:
            yield reader
    else:
        yield connection


def may_hold_sqlite_write_lock(alias: str) -> bool:
    """Whether this thread is in an `atomic` block that might hold a SQLite write lock."""
    connection = connections[alias]
    return bool(
        connection.vendor == "sqlite"
        and connection.in_atomic_block
        and connection.connection.in_transaction
    )


@contextmanager
def add_migrate_hint_on_error(alias: str, *kinds: type[MqliteError]) -> Generator[None]:
    """If the block raises one of the error types `kinds`, adds a hint to run the migrations."""
    try:
        yield
    except kinds as error:
        flag = "" if alias == DEFAULT_DB_ALIAS else f" --database {alias}"
        error.add_note(
            f"With Django, `manage.py migrate{flag}` creates mqlite's tables and the QUEUES."
        )
        raise


@contextmanager
def add_atomic_hint_on_error(alias: str) -> Generator[None]:
    """Adds a note to an Unavailable error that is raised inside `atomic`. On SQLite, mqlite's own
    connection times out waiting for the write lock that the `atomic` block holds."""
    try:
        yield
    except Unavailable as error:
        if connections[alias].in_atomic_block:
            error.add_note("Call open() outside of atomic(); in tests, use a TransactionTestCase.")
        raise


def read_job(alias: str, schema: str, job_id: str) -> StoredJob:
    """Reads a job. Raises NotFound, also for an invalid id."""
    try:
        check_name(job_id, "id")
    except InvalidArgument as error:
        raise NotFound(str(error)) from None
    with add_migrate_hint_on_error(alias, SchemaMismatch):
        return _run_read(alias, schema, _read_job(job_id))


def read_queues(alias: str, schema: str) -> list[QueueInfo]:
    """Lists the queues without writing. Raises SchemaMismatch if the tables are missing or out of
    date."""
    return _run_read(alias, schema, _read_queues())


def _run_read(alias: str, schema: str, read: Operation[T]) -> T:
    """Runs a read operation on Django's connection, and returns the result.

    An operation is a generator function with the decorator `@operation`. It yields SQL statements,
    and is sent the rows of each statement. One operation calls another with
    `yield from other(...).create_steps()`.
    """
    with _connection_for_reading(alias) as connection:
        django_transaction = factory.join_transaction(connection, SystemClock(), schema)
        assert not isinstance(django_transaction, AsyncJoinedTransaction)
        return django_transaction.run(read)


@operation(read_only=True)
def _read_queues() -> OperationSteps[list[QueueInfo]]:
    [(applied,)] = yield Statement(_COUNT_MIGRATIONS)
    if applied < len(load_migrations()):
        raise SchemaMismatch("mqlite's tables are from an earlier version")
    return (yield from queues.list_queues().create_steps())


@operation(read_only=True)
def _read_job(job_id: str) -> OperationSteps[StoredJob]:
    job = yield from job_tracking.get_job(job_id).create_steps()
    may_have_failed = job.attempts > 1 or job.error
    attempts: list[JobAttempt] = []
    if may_have_failed:
        attempts = yield from timeline.attempts(job_id, queue_name="", seq=0).create_steps()
    if job.state in ("completed", "canceled"):
        return StoredJob(job, message=None, attempts=attempts)
    any_message = browse.PeekCriteria()
    peek = browse.read_candidates(job.queue, any_message, from_seq=job.seq_number, limit=1)
    messages = yield from peek.create_steps()
    # If the job's message is gone, the peek may return a later one.
    if messages and messages[0].job_id == job_id:
        return StoredJob(job, messages[0], attempts)
    # The message is gone. Either the job failed and its message was purged, or, on PostgreSQL, the
    # job has finished since it was read above. Then `job` is out of date, so read it again.
    job = yield from job_tracking.get_job(job_id).create_steps()
    return StoredJob(job, message=None, attempts=attempts)
