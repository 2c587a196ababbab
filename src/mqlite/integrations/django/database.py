"""The queue in one of Django's databases."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from typing import Any
from urllib.parse import quote, urlencode

from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction

from mqlite.activity import JobAttempt
from mqlite.clock import SystemClock
from mqlite.engine.activity import timeline
from mqlite.engine.jobs import job_tracking
from mqlite.engine.messages import browse
from mqlite.engine.names import check_name
from mqlite.engine.steps import Steps, operation
from mqlite.errors import InvalidArgument, MqliteError, NotFound, SchemaMismatch, Unavailable
from mqlite.jobs import Job
from mqlite.model import MessageData
from mqlite.stores import factory
from mqlite.stores.store import AsyncJoinedTransaction

StoredJob = tuple[Job, MessageData | None, list[JobAttempt]]
"""A job, its message while it has one, and its attempts if one may have failed."""


def is_supported(connection: Any) -> bool:
    on_file = connection.vendor == "sqlite" and not connection.is_in_memory_db()
    return bool(on_file or connection.vendor == "postgresql")


def _connection(alias: str) -> Any:
    if alias not in connections or not is_supported(connections[alias]):
        raise ImproperlyConfigured(
            f"mqlite keeps tasks in DATABASES[{alias!r}], which must be PostgreSQL or a SQLite file;"
            " for tests on SQLite, give it a TEST NAME: 'TEST': {'NAME': 'test.db'}"
        )
    return connections[alias]


def location(alias: str, schema: str) -> str:
    """What `mqlite.open` takes for this database; it may hold a password."""
    connection = _connection(alias)
    if connection.vendor == "sqlite":
        return str(connection.settings_dict["NAME"])
    with factory.packages_of_postgres():
        from psycopg import pq

    of_libpq = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
    given = connection.get_connection_params()
    query = {name: given[name] for name in given if name in of_libpq and given[name] is not None}
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        query["options"] = f"{query.get('options', '')} -c role={role}"
    return f"postgresql:///?{urlencode(query | {'schema': schema}, quote_via=quote)}"


@contextmanager
def in_transaction(alias: str) -> Generator[Any]:
    """The connection, in the caller's transaction or else in one for the block."""
    connection = _connection(alias)
    connection.validate_no_broken_transaction()
    with transaction.atomic(alias) if connection.get_autocommit() else nullcontext():
        yield connection


@contextmanager
def advising_migrate(*kinds: type[MqliteError]) -> Generator[None]:
    """Where tables or a queue are missing, as these errors say, mqlite's own advice knows nothing of
    Django."""
    try:
        yield
    except kinds as error:
        error.add_note("With Django, `manage.py migrate` creates mqlite's tables and the QUEUES.")
        raise


@contextmanager
def advising_commit(alias: str) -> Generator[None]:
    """On SQLite the queue's own connection waits in vain for the caller's transaction."""
    try:
        yield
    except Unavailable as error:
        if connections[alias].in_atomic_block:
            error.add_note("Call open() outside of atomic(); in tests, use a TransactionTestCase.")
        raise


def read_job(alias: str, schema: str, job_id: str) -> StoredJob:
    """On Django's connection: it sees what it has enqueued and not yet committed, and a web process
    need not open the queue. Raises NotFound, also for what is no id."""
    try:
        check_name(job_id, "id")
    except InvalidArgument as error:
        raise NotFound(str(error)) from None
    with advising_migrate(SchemaMismatch), in_transaction(alias) as connection:
        joined = factory.join(connection, SystemClock(), schema)
        assert not isinstance(joined, AsyncJoinedTransaction)
        return joined.run(_read_job(job_id))


@operation(reads=True)
def _read_job(job_id: str) -> Steps[StoredJob]:
    job = yield from job_tracking.get_job(job_id).start()
    eventful = job.attempts > 1 or job.error
    attempts = (yield from timeline.attempts(job_id, "", 0).start()) if eventful else []
    if job.state in ("completed", "canceled"):
        return job, None, attempts
    for message in (yield from browse.look(job.queue, browse.Wanted(), job.seq_number, 1).start()):
        if message.job_id == job_id:
            return job, message, attempts
    # Its dead letter was purged; or, on PostgreSQL, it has ended since the first statement.
    return (yield from job_tracking.get_job(job_id).start()), None, attempts
