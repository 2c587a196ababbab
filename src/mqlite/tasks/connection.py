"""Connects an `App` to its database or broker, at first use.

The app's *location* says where to connect. It is a path, a URL, a *handle* (an `MQ`, the object
that `mqlite.open` or `mqlite.connect` returns), a function that opens a handle, or None to use the
environment.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar
from urllib.parse import parse_qs

import mqlite
from mqlite.errors import InvalidArgument, NotFound, PermissionDenied
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.body_limit import max_body_bytes
from mqlite.receiver.reports import log
from mqlite.requests import checks, jobs, queues
from mqlite.requests.base import (
    Request,
    RequestGenerator,
    RequestOrGenerator,
    run_requests,
    run_requests_async,
)
from mqlite.runtime import forks
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.runtime.text_input import strip_quotes_and_whitespace
from mqlite.stores.factory import explain_missing_postgres_extra
from mqlite.stores.relative_paths import current_directory, using_base_directory
from mqlite.stores.transactions.orm import is_postgres_connection
from mqlite.stores.urls import (
    UrlObject,
    is_libsql_url,
    is_server_url,
    normalize_server_url,
    url_object_to_text,
)
from mqlite.tasks import unattended
from mqlite.tasks.execution import QUEUE_SETTINGS
from mqlite.tasks.options import warn_at_user_code
from mqlite.tasks.transactions import is_async_connection, is_mqlite_handle
from mqlite.transport.endpoint import is_same_endpoint
from mqlite.types.jobs import DEFAULT_MAX_RESULT_BYTES, MAX_CONFIGURABLE_RESULT_BYTES, Job, OutJob
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES
from mqlite.types.times import Duration
from mqlite.wire.codec import MAX_REQUEST_BYTES

T = TypeVar("T")

AppLocation = str | os.PathLike[str] | UrlObject | MQ | Callable[[], MQ] | None

_DEFAULT_SCHEMA: Final = "public"
_BROKER_URL: Final = re.compile(r"(https?|mqlites?)://", re.IGNORECASE)


def create_missing_queues(names: Collection[str]) -> RequestGenerator[None]:
    """Creates the missing queues, if permitted. Existing queues keep their settings."""
    with suppress(PermissionDenied):
        present = {queue.name for queue in (yield queues.list_queues())}
        for name in sorted({*names} - present):
            yield queues.create_queue(name, **QUEUE_SETTINGS)


def _create_queues_for_jobs(
    new_jobs: list[OutJob], names: Collection[str]
) -> RequestGenerator[None]:
    """Creates the app's missing queues, and warns if no running worker serves a new job's queue."""
    yield from create_missing_queues(names)
    yield from unattended.warn_of_unserved_new_queues({job.queue for job in new_jobs})


class AppConnection:
    """An app's handles to its database or broker. Safe to share between threads, event loops and
    forked processes.

    Several methods take `on`, the application's own connection or transaction. They then make their
    request inside that transaction.
    """

    def __init__(
        self,
        location: AppLocation,
        token: str = "",
        schema: str = _DEFAULT_SCHEMA,
        max_result_bytes: int | None = None,
    ) -> None:
        """Raises InvalidArgument."""
        location = url_object_to_text(location)
        if not (
            location is None or callable(location) or isinstance(location, str | os.PathLike | MQ)
        ):
            raise InvalidArgument(
                "the location must be a path, a URL, a sync handle or a function that opens one, got"
                f" {type(location).__name__}"
            )
        self.location: str | os.PathLike[str] | MQ | Callable[[], MQ] | None = location
        self._token = token
        self._schema = schema
        self._max_result_bytes = max_result_bytes
        self._directory = current_directory()
        """The directory to which relative paths refer, even after a later `chdir`."""
        self._resolved_databases: dict[object, str | os.PathLike[str]] = {}
        """The results of `_database`, by the database's configured name."""
        self._mq: MQ | None = location if isinstance(location, MQ) else None
        self._open_locks: dict[object, threading.Lock] = {}
        """The locks that let only one thread open `_mq`; `mq` explains why there are several."""
        self._async_handles: dict[object, tuple[AsyncMQ, AsyncGenerator[None] | None]] = {}
        """The async handles, each with the generator that closes it, if any.

        A broker's client works on only one event loop, so its key is that loop. A handle on a
        database serves all loops, and has the key None.
        """
        checks.validate_text(schema, "schema")
        if max_result_bytes is not None:
            checks.validate_integer(
                max_result_bytes,
                "max_result_bytes",
                DEFAULT_MAX_RESULT_BYTES,
                MAX_CONFIGURABLE_RESULT_BYTES,
            )
        if location is not None:
            for problem in self._option_warnings(self._mq):
                warn_at_user_code(problem)

    @property
    def mq(self) -> MQ:
        """The sync handle, which is opened at first use."""
        if self._mq is None:
            # Use a separate lock for each process id and each `threading.Lock` class. A lock from
            # before a fork may stay held forever in the new process. A lock from before gevent
            # replaced `threading.Lock` would block all greenlets, not only the waiting one.
            with self._open_locks.setdefault(
                (forks.reset_if_forked_and_get_pid(), threading.Lock), new_lock()
            ):
                if self._mq is None:
                    self._mq = self.open()
        return self._mq

    def use_worker_handle(self, handle: MQ | AsyncMQ) -> None:
        """Uses a worker's handle as the app's own, unless the app has one open already. Tasks then
        enqueue to the database or broker that the worker's flags have selected."""
        if self._mq is None:
            self._mq = handle.blocking()

    def open(self) -> MQ:
        """Returns a new handle, which the caller must close."""
        location = self.location
        if isinstance(location, MQ):
            return location.blocking()
        if callable(location):
            with using_base_directory(self._directory):
                opened = location()
            if not isinstance(opened, MQ):
                raise InvalidArgument(
                    f"the location must return a sync handle, got {type(opened).__name__}"
                )
            if problem := self._schema_warning(opened):
                log.warning("%s", problem)
            return opened
        if endpoint := self._endpoint():
            return mqlite.connect(endpoint, token=self._token_for(endpoint))
        return self._open_database()

    def _token_for(self, endpoint: str) -> str:
        """Returns the token for this broker. If the app has none, MQLITE_TOKEN is used, but only
        for the broker in MQLITE_ENDPOINT, so that it is never sent to another one."""
        is_env_endpoint = is_same_endpoint(endpoint, _env("MQLITE_ENDPOINT"))
        return self._token or (_env("MQLITE_TOKEN") if is_env_endpoint else "")

    def configured_location(self) -> tuple[str, str | None] | None:
        """Returns (broker URL, token) or (database, None), without opening anything.

        Returns None if the location is a handle or a function.
        """
        if callable(self.location) or isinstance(self.location, MQ):
            return None
        if endpoint := self._endpoint():
            return endpoint, self._token_for(endpoint)
        return os.fspath(self._database()), None

    def for_database(self, database: str) -> AppConnection:
        """Returns a connection to another database, with the same schema and result limit."""
        return AppConnection(lambda: _open(self._resolve(database), self._max_result_bytes))

    def _open_database(self) -> MQ:
        if self.location is None:
            for problem in self._option_warnings(None):
                log.warning("%s", problem)
        return _open(self._database(), self._max_result_bytes)

    def worker_handle_opener(self, endpoint: str, token: str) -> Callable[[], MQ] | None:
        """Returns the function with which `mqlite worker` opens its handle. `endpoint` and `token`
        come from that command's flags and environment.

        Returns None if the app has no settings to add, so that the command can open the handle in
        its usual way.
        """
        if self.location is not None:
            if endpoint and not is_same_endpoint(endpoint, self._endpoint()):
                log.warning(
                    "the app has its own location; --endpoint and MQLITE_ENDPOINT are ignored"
                )
            return self.open
        if endpoint:
            needs_app_token = self._token and not token
            return partial(mqlite.connect, endpoint, token=self._token) if needs_app_token else None
        has_default_options = self._schema == _DEFAULT_SCHEMA and not (
            self._token or self._max_result_bytes
        )
        return (
            None
            if has_default_options and self._directory == current_directory()
            else self._open_database
        )

    def max_result_bytes(self) -> int:
        """The `max_result_bytes` with which the app would open a database."""
        return int(size_limits(self._max_result_bytes)["max_result_bytes"])

    def max_body_bytes(self) -> int:
        """Returns the maximum body size. A broker's limit is unknown here, so the request size
        limit is used instead."""
        if self._mq is None and not callable(self.location):
            return MAX_REQUEST_BYTES if self._endpoint() else _max_message_bytes()
        return MAX_REQUEST_BYTES if isinstance(self.mq, mqlite.Client) else max_body_bytes(self.mq)

    def _option_warnings(self, mq: MQ | None) -> Iterator[str]:
        """Yields a warning for each option that has no effect on this location. `mq` is the
        location if that is a handle, and otherwise None."""
        if self._max_result_bytes and (mq or callable(self.location) or self._endpoint()):
            yield (
                "max_result_bytes has no effect, because the app does not open the database itself; pass"
                " it to mqlite.open, or set MQLITE_MAX_RESULT_BYTES for the broker"
            )
        if self._token and not self._endpoint():
            yield (
                "token has no effect, because the app's location is not a broker's URL; a libSQL"
                " token belongs in the URL, as authToken"
            )
        if mq is not None:
            yield from filter(None, [self._schema_warning(mq)])
        elif self._schema != _DEFAULT_SCHEMA and not (callable(self.location) or self._endpoint()):
            database = self._configured_database()
            if not is_server_url(database) or is_libsql_url(database):
                yield "schema has no effect, because the app's database is not PostgreSQL"
            elif _schema_in(database) not in ("", self._schema):
                yield "schema has no effect, because the URL names another schema"

    def _schema_warning(self, mq: MQ) -> str:
        """Returns a warning if a handle that the user opened ignores the app's schema, or ""."""
        if self._schema == _DEFAULT_SCHEMA or not isinstance(mq, mqlite.Embedded):
            return ""
        if getattr(mq.opened.location, "schema", "") == self._schema:
            return ""
        return "schema has no effect on a handle that you open; put ?schema= in its URL"

    def close(self) -> None:
        """Closes the handles that this connection opened. The next use opens them again."""
        self._async_handles.clear()
        if self._mq is not None and self._mq is not self.location:
            mq, self._mq = self._mq, None
            mq.close()

    def run(self, request: RequestOrGenerator[T]) -> T:
        return run_requests(self.mq, request)

    async def run_async(self, request: RequestOrGenerator[T]) -> T:
        return await run_requests_async(await self.async_handle(), request)

    def wait(self, job_id: str, timeout: Duration | None) -> Job:
        """Returns the job when it has finished, or when the timeout expires."""
        return self.run(jobs.get_job(job_id, wait=timeout))

    async def wait_async(self, job_id: str, timeout: Duration | None) -> Job:  # noqa: ASYNC109
        return await self.run_async(jobs.get_job(job_id, wait=timeout))

    def enqueue(self, new_jobs: list[OutJob], queue_names: Collection[str], on: Any) -> list[Job]:
        """Enqueues the jobs, in the transaction `on` if there is one. If a job's queue does not
        exist, creates the missing ones of `queue_names` and tries again."""
        refuse_async_connection(on)
        target = self.mq if on is None else self._join(on)
        try:
            return run_requests(target, jobs.Enqueue(jobs=new_jobs))
        except NotFound:
            # A queue is missing. On PostgreSQL, create it with the app's own handle. On SQLite,
            # create it inside the application's transaction, which may hold the write lock and
            # would then block the app's handle.
            run_requests(
                self.mq if is_postgres_connection(on) else target,
                _create_queues_for_jobs(new_jobs, queue_names),
            )
        return run_requests(target, jobs.Enqueue(jobs=new_jobs))

    async def enqueue_async(
        self, new_jobs: list[OutJob], queue_names: Collection[str], on: Any
    ) -> list[Job]:
        if on is None:
            target: Any = await self.async_handle()
        elif is_async_connection(on):
            if self._mq is None and is_postgres_connection(on):
                await self.async_handle()  # open now, or `_join` would block the loop to do so
            target = self._join(on)
        else:
            # `on` is a sync connection that belongs to this thread, so use it here, blocking.
            return self.enqueue(new_jobs, queue_names, on)
        try:
            return await run_requests_async(target, jobs.Enqueue(jobs=new_jobs))
        except NotFound:
            creator = await self.async_handle() if is_postgres_connection(on) else target
            await run_requests_async(creator, _create_queues_for_jobs(new_jobs, queue_names))
        return await run_requests_async(target, jobs.Enqueue(jobs=new_jobs))

    def signal_in_transaction(self, request: Request[Job], on: Any) -> Job:
        """Makes a request that signals a job, inside the transaction `on`."""
        return run_requests(self._join(on), request)

    async def signal_in_transaction_async(self, request: Request[Job], on: Any) -> Job:
        if is_postgres_connection(on):
            await self.async_handle()  # open now, or `_join` would block the loop to do so
        return await run_requests_async(self._join(on), request)

    def _join(self, on: Any) -> Any:
        """Returns a handle whose requests run in the transaction `on`."""
        if is_mqlite_handle(on):
            return on
        unopened = self._mq is None and not callable(self.location) and not self._endpoint()
        if unopened and not (
            is_server_url(self._configured_database()) or is_postgres_connection(on)
        ):
            # Opening the SQLite file now could wait for a lock that `on` itself holds, so
            # `outbox_creating_tables` decides whether to open it.
            from mqlite.embedded.joined import outbox_creating_tables

            return outbox_creating_tables(
                on, self._database(), lambda: self.mq, _max_message_bytes()
            )
        if join := getattr(self.mq, "join", None):
            return join(on)
        # A broker's client cannot join a transaction, so write to the tables through `on` itself.
        return mqlite.outbox(on, schema=self._schema)

    def _endpoint(self) -> str:
        """Returns the broker's URL, or "" if the location is not a broker."""
        if self.location is None:
            return _env("MQLITE_ENDPOINT")
        is_broker = isinstance(self.location, str) and _BROKER_URL.match(
            strip_quotes_and_whitespace(self.location)
        )
        return str(self.location) if is_broker else ""

    def _configured_database(self) -> str | os.PathLike[str]:
        if isinstance(self.location, str | os.PathLike):
            return self.location
        return os.environ.get("MQLITE_DB") or "file:./mq.db"

    def _database(self) -> str | os.PathLike[str]:
        """Returns the database as an absolute path, or as a URL with the app's schema. The result
        is cached, so it stays the same after `close`."""
        configured = self._configured_database()
        key = os.fspath(configured)
        if key not in self._resolved_databases:
            self._resolved_databases[key] = self._resolve(configured)
        return self._resolved_databases[key]

    def _resolve(self, database: str | os.PathLike[str]) -> str | os.PathLike[str]:
        """Makes a path absolute, or adds the app's schema to a PostgreSQL URL that has none."""
        if not is_server_url(database):
            from mqlite.stores.sqlite.location import resolve_in_directory

            return resolve_in_directory(database, self._directory)
        if self._schema == _DEFAULT_SCHEMA or is_libsql_url(database) or _schema_in(database):
            return database
        with explain_missing_postgres_extra():  # explains what to install if the import fails
            from mqlite.stores.postgres.earlier_schema import with_schema

        return with_schema(normalize_server_url(database), self._schema)

    async def async_handle(self) -> AsyncMQ:
        """Returns an async handle for the running event loop. If the sync handle is not open yet,
        another thread opens it, so that the loop is not blocked."""
        mq = self._mq or await asyncio.to_thread(lambda: self.mq)
        key = asyncio.get_running_loop() if mq.remote else None
        if key not in self._async_handles:
            if isinstance(mq, mqlite.Client):
                # Forget the clients of event loops that have been closed.
                for loop in [each for each in self._async_handles.copy() if each.is_closed()]:  # type: ignore[attr-defined]
                    self._async_handles.pop(loop, None)
                client = mqlite.AsyncClient.like(mq)
                closing = _close_with_loop(client)
                self._async_handles[key] = client, closing
                await anext(closing)  # starting the generator registers it with the loop
            else:
                self._async_handles[key] = mqlite.AsyncEmbedded(mq.opened), None  # type: ignore[attr-defined]
        return self._async_handles[key][0]


def _open(database: str | os.PathLike[str], max_result_bytes: int | None) -> MQ:
    synchronous = _env("MQLITE_SYNC").upper() or "NORMAL"
    return mqlite.open(database, synchronous=synchronous, **size_limits(max_result_bytes))


async def _close_with_loop(client: AsyncMQ) -> AsyncGenerator[None]:
    """Closes an async client when its event loop ends.

    This is a generator because asyncio finalizes a loop's unfinished async generators at shutdown.
    """
    try:
        yield
    finally:
        await client.close()


def refuse_async_connection(on: Any) -> None:
    if on is not None and is_async_connection(on):
        raise InvalidArgument("on= is an async connection or transaction; await aenqueue")


def _schema_in(url: str) -> str:
    return parse_qs(strip_quotes_and_whitespace(url).rpartition("?")[2]).get("schema", [""])[-1]


def size_limits(max_result_bytes: int | None = None) -> dict[str, Any]:
    """Returns the size limits to pass to `mqlite.open`. The environment supplies those that are not
    given."""
    return {
        "max_message_bytes": _max_message_bytes(),
        "max_result_bytes": max_result_bytes
        or _size_from_env("MQLITE_MAX_RESULT_BYTES", DEFAULT_MAX_RESULT_BYTES),
    }


def _max_message_bytes() -> int:
    return _size_from_env("MQLITE_MAX_MESSAGE_BYTES", DEFAULT_MAX_MESSAGE_BYTES)


def _size_from_env(variable: str, default: int) -> int:
    text = _env(variable)
    with suppress(ValueError):
        if (size := int(text or default)) > 0:
            return size
    log.warning("%s is ignored: %r is not a positive whole number", variable, text)
    return default


def _env(name: str) -> str:
    return strip_quotes_and_whitespace(os.environ.get(name, ""))
