"""The store or broker of an app, opened at first use."""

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
from mqlite.receiver.payloads import body_limit
from mqlite.receiver.reports import log
from mqlite.requests import checks, jobs, queues
from mqlite.requests.base import Request, RequestOrSteps, RequestSteps, run, run_async
from mqlite.runtime import forks
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.text_input import unwrapped
from mqlite.stores.factory import packages_of_postgres
from mqlite.stores.transactions.orm import on_postgres
from mqlite.stores.urls import (
    UrlObject,
    current_directory,
    normalized,
    on_libsql,
    on_server,
    relative_to,
    url_text,
)
from mqlite.tasks import unattended
from mqlite.tasks.execution import QUEUE_SETTINGS
from mqlite.tasks.options import warn
from mqlite.tasks.transactions import is_awaited, is_handle
from mqlite.transport.endpoint import same_endpoint
from mqlite.types.jobs import LARGEST_RESULT_BYTES, MAX_RESULT_BYTES, Job, OutJob
from mqlite.types.limits import MAX_MESSAGE_BYTES
from mqlite.types.times import Duration
from mqlite.wire.codec import MAX_REQUEST_BYTES

T = TypeVar("T")

AppLocation = str | os.PathLike[str] | UrlObject | MQ | Callable[[], MQ] | None

_PUBLIC: Final = "public"
_BROKER: Final = re.compile(r"(https?|mqlites?)://", re.IGNORECASE)


def create_queues(names: Collection[str]) -> RequestSteps[None]:
    """Creates the missing queues, if permitted. Existing queues keep their settings."""
    with suppress(PermissionDenied):
        present = {queue.name for queue in (yield queues.list_queues())}
        for name in sorted({*names} - present):
            yield queues.create_queue(name, **QUEUE_SETTINGS)


def _create_for(wanted: list[OutJob], names: Collection[str]) -> RequestSteps[None]:
    yield from create_queues(names)
    yield from unattended.check_new_queues({job.queue for job in wanted})


class AppConnection:
    """An app's handles to its queue. Safe to share between threads, event loops and forked
    processes."""

    def __init__(
        self,
        location: AppLocation,
        token: str = "",
        schema: str = _PUBLIC,
        max_result_bytes: int | None = None,
    ) -> None:
        """Raises InvalidArgument."""
        location = url_text(location)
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
        self._resolved: dict[object, str | os.PathLike[str]] = {}
        self._mq: MQ | None = location if isinstance(location, MQ) else None
        self._locks: dict[object, threading.Lock] = {}
        self._async: dict[object, tuple[AsyncMQ, AsyncGenerator[None] | None]] = {}
        checks.text(schema, "schema")
        if max_result_bytes is not None:
            checks.integer(
                max_result_bytes, "max_result_bytes", MAX_RESULT_BYTES, LARGEST_RESULT_BYTES
            )
        if location is not None:
            for problem in self._unused_options(self._mq):
                warn(problem)

    @property
    def mq(self) -> MQ:
        """The sync handle, which is opened at first use."""
        if self._mq is None:
            # Use a new lock after a fork, when the old one may be held, and after gevent's
            # patching, when the old one would block all greenlets.
            with self._locks.setdefault((forks.check(), threading.Lock), threading.Lock()):
                if self._mq is None:
                    self._mq = self.open()
        return self._mq

    def adopt(self, handle: MQ | AsyncMQ) -> None:
        """Shares a worker's handle, whose location the worker's flags may have chosen."""
        if self._mq is None:
            self._mq = handle.blocking()

    def open(self) -> MQ:
        """A new handle, for the caller to close."""
        location = self.location
        if isinstance(location, MQ):
            return location.blocking()
        if callable(location):
            with relative_to(self._directory):
                opened = location()
            if not isinstance(opened, MQ):
                raise InvalidArgument(
                    f"the location must return a sync handle, got {type(opened).__name__}"
                )
            if problem := self._unused_schema(opened):
                log.warning("%s", problem)
            return opened
        if endpoint := self._endpoint():
            return mqlite.connect(endpoint, token=self._token_for(endpoint))
        return self._open_database()

    def _token_for(self, endpoint: str) -> str:
        ambient = same_endpoint(endpoint, _variable("MQLITE_ENDPOINT"))
        return self._token or (_variable("MQLITE_TOKEN") if ambient else "")

    def named(self) -> tuple[str, str | None] | None:
        """Returns (broker URL, token) or (database, None), without opening anything.

        Returns None if the location is a handle or a function.
        """
        if callable(self.location) or isinstance(self.location, MQ):
            return None
        if endpoint := self._endpoint():
            return endpoint, self._token_for(endpoint)
        return os.fspath(self._database()), None

    def relocated(self, database: str) -> AppConnection:
        """A connection to another database, in the same schema."""
        return AppConnection(lambda: _open(self._resolve(database), self._max_result_bytes))

    def _open_database(self) -> MQ:
        if self.location is None:
            for problem in self._unused_options(None):
                log.warning("%s", problem)
        return _open(self._database(), self._max_result_bytes)

    def opener(self, endpoint: str, token: str) -> Callable[[], MQ] | None:
        """Returns the function with which a worker opens the queue, given its command's broker and
        token.

        Returns None if the command's own flags and environment are sufficient.
        """
        if self.location is not None:
            if endpoint and not same_endpoint(endpoint, self._endpoint()):
                log.warning(
                    "the app has its own location; --endpoint and MQLITE_ENDPOINT are ignored"
                )
            return self.open
        if endpoint:
            own = self._token and not token
            return partial(mqlite.connect, endpoint, token=self._token) if own else None
        plain = self._schema == _PUBLIC and not (self._token or self._max_result_bytes)
        return None if plain and self._directory == current_directory() else self._open_database

    def result_limit(self) -> int:
        """The `max_result_bytes` with which the app would open a database."""
        return int(size_limits(self._max_result_bytes)["max_result_bytes"])

    def body_limit(self) -> int:
        """Returns the maximum body size. A broker's limit is unknown here, so the request size
        limit is used instead."""
        if self._mq is None and not callable(self.location):
            return MAX_REQUEST_BYTES if self._endpoint() else _max_message_bytes()
        return MAX_REQUEST_BYTES if isinstance(self.mq, mqlite.Client) else body_limit(self.mq)

    def _unused_options(self, mq: MQ | None) -> Iterator[str]:
        """Yields a warning for each option that has no effect on this location."""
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
            yield from filter(None, [self._unused_schema(mq)])
        elif self._schema != _PUBLIC and not (callable(self.location) or self._endpoint()):
            database = self._named_database()
            if not on_server(database) or on_libsql(database):
                yield "schema has no effect, because the app's database is not PostgreSQL"
            elif _schema_in(database) not in ("", self._schema):
                yield "schema has no effect, because the URL names another schema"

    def _unused_schema(self, mq: MQ) -> str:
        if self._schema == _PUBLIC or not isinstance(mq, mqlite.Embedded):
            return ""
        if getattr(mq.opened.location, "schema", "") == self._schema:
            return ""
        return "schema has no effect on a handle that you open; put ?schema= in its URL"

    def close(self) -> None:
        """Closes the handles that this connection opened. The next use opens them again."""
        self._async.clear()
        if self._mq is not None and self._mq is not self.location:
            mq, self._mq = self._mq, None
            mq.close()

    def run(self, request: RequestOrSteps[T]) -> T:
        return run(self.mq, request)

    async def run_async(self, request: RequestOrSteps[T]) -> T:
        return await run_async(await self.async_handle(), request)

    def wait(self, job_id: str, timeout: Duration | None) -> Job:
        """Returns the job when it has finished, or when the timeout expires."""
        return self.run(jobs.get_job(job_id, wait=timeout))

    async def wait_async(self, job_id: str, timeout: Duration | None) -> Job:  # noqa: ASYNC109
        return await self.run_async(jobs.get_job(job_id, wait=timeout))

    def enqueue(self, wanted: list[OutJob], queue_names: Collection[str], on: Any) -> list[Job]:
        """Enqueue, in the transaction `on` if there is one. Creates the queues if one is
        missing."""
        check_not_awaited(on)
        target = self.mq if on is None else self._joined(on)
        try:
            return run(target, jobs.Enqueue(jobs=wanted))
        except NotFound:
            # On SQLite, create the queues inside the caller's transaction, which may hold the write
            # lock.
            run(self.mq if on_postgres(on) else target, _create_for(wanted, queue_names))
        return run(target, jobs.Enqueue(jobs=wanted))

    async def enqueue_async(
        self, wanted: list[OutJob], queue_names: Collection[str], on: Any
    ) -> list[Job]:
        if on is None:
            target: Any = await self.async_handle()
        elif is_awaited(on):
            if self._mq is None and on_postgres(on):
                await self.async_handle()
            target = self._joined(on)
        else:
            return self.enqueue(wanted, queue_names, on)  # the connection belongs to this thread
        try:
            return await run_async(target, jobs.Enqueue(jobs=wanted))
        except NotFound:
            creator = await self.async_handle() if on_postgres(on) else target
            await run_async(creator, _create_for(wanted, queue_names))
        return await run_async(target, jobs.Enqueue(jobs=wanted))

    def signal(self, request: Request[Job], on: Any) -> Job:
        return run(self._joined(on), request)

    async def signal_async(self, request: Request[Job], on: Any) -> Job:
        if on_postgres(on):
            await self.async_handle()  # opens the store without blocking the loop
        return await run_async(self._joined(on), request)

    def _joined(self, on: Any) -> Any:
        if is_handle(on):
            return on
        unopened = self._mq is None and not callable(self.location) and not self._endpoint()
        if unopened and not (on_server(self._named_database()) or on_postgres(on)):
            from mqlite.embedded.joined import first_outbox

            return first_outbox(on, self._database(), lambda: self.mq, _max_message_bytes())
        if join := getattr(self.mq, "join", None):
            return join(on)
        return mqlite.outbox(on, schema=self._schema)

    def _endpoint(self) -> str:
        """Returns the broker's URL, or "" if the location is not a broker."""
        if self.location is None:
            return _variable("MQLITE_ENDPOINT")
        is_broker = isinstance(self.location, str) and _BROKER.match(unwrapped(self.location))
        return str(self.location) if is_broker else ""

    def _named_database(self) -> str | os.PathLike[str]:
        if isinstance(self.location, str | os.PathLike):
            return self.location
        return os.environ.get("MQLITE_DB") or "file:./mq.db"

    def _database(self) -> str | os.PathLike[str]:
        """An absolute path, or a URL with the app's schema. It stays the same after `close`."""
        named = self._named_database()
        key = os.fspath(named)
        if key not in self._resolved:
            self._resolved[key] = self._resolve(named)
        return self._resolved[key]

    def _resolve(self, database: str | os.PathLike[str]) -> str | os.PathLike[str]:
        if not on_server(database):
            from mqlite.stores.sqlite.location import anchored

            return anchored(database, self._directory)
        if self._schema == _PUBLIC or on_libsql(database) or _schema_in(database):
            return database
        with packages_of_postgres():
            from mqlite.stores.postgres.earlier_schema import with_schema

        return with_schema(normalized(database), self._schema)

    async def async_handle(self) -> AsyncMQ:
        mq = self._mq or await asyncio.to_thread(lambda: self.mq)
        key = asyncio.get_running_loop() if mq.remote else None
        if key not in self._async:
            if isinstance(mq, mqlite.Client):
                for loop in [each for each in self._async.copy() if each.is_closed()]:  # type: ignore[attr-defined]
                    self._async.pop(loop, None)
                client = mqlite.AsyncClient.like(mq)
                closing = _close_with_loop(client)
                self._async[key] = client, closing
                await anext(closing)
            else:
                self._async[key] = mqlite.AsyncEmbedded(mq.opened), None  # type: ignore[attr-defined]
        return self._async[key][0]


def _open(database: str | os.PathLike[str], max_result_bytes: int | None) -> MQ:
    synchronous = _variable("MQLITE_SYNC").upper() or "NORMAL"
    return mqlite.open(database, synchronous=synchronous, **size_limits(max_result_bytes))


async def _close_with_loop(client: AsyncMQ) -> AsyncGenerator[None]:
    """Closes an async client when its event loop ends.

    This is a generator because asyncio finalizes a loop's unfinished async generators at shutdown.
    """
    try:
        yield
    finally:
        await client.close()


def check_not_awaited(on: Any) -> None:
    if on is not None and is_awaited(on):
        raise InvalidArgument("on= is an async connection or transaction; await aenqueue")


def _schema_in(url: str) -> str:
    return parse_qs(unwrapped(url).rpartition("?")[2]).get("schema", [""])[-1]


def size_limits(max_result_bytes: int | None = None) -> dict[str, Any]:
    """The options of `mqlite.open` that limit sizes, from the environment unless given."""
    return {
        "max_message_bytes": _max_message_bytes(),
        "max_result_bytes": max_result_bytes or _size("MQLITE_MAX_RESULT_BYTES", MAX_RESULT_BYTES),
    }


def _max_message_bytes() -> int:
    return _size("MQLITE_MAX_MESSAGE_BYTES", MAX_MESSAGE_BYTES)


def _size(variable: str, default: int) -> int:
    text = _variable(variable)
    with suppress(ValueError):
        if (size := int(text or default)) > 0:
            return size
    log.warning("%s is ignored: %r is not a positive whole number", variable, text)
    return default


def _variable(name: str) -> str:
    return unwrapped(os.environ.get(name, ""))
