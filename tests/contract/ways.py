"""The ways into one queue: in-process sync and async, HTTP sync and async, and spread over
several processes on one file.

Each is seen through the sync `MQ` protocol, so that a test is written once. All share the
injected clock and leave the database file behind for a look from outside.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import msgspec
import pytest

import mqlite
from contract.elsewhere import spread
from mqlite.api.messages import AsyncMessage, Message
from mqlite.clock import ManualClock
from mqlite.embedded.core import OpenDatabase
from mqlite.engine import doctor
from mqlite.queue import MQ
from mqlite.stores.name_cache import NullNameCache
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.types.messages import RenewResult
from support import insight, libsql, postgres
from support.clock import IdleClock
from support.patience import PATIENCE_S, eventually, start

T = TypeVar("T")

WAYS = (
    *("sync", "async", "http", "http_async", "processes", "postgres"),
    pytest.param("libsql", marks=pytest.mark.libsql),
)
SERVERS = ("postgres", "libsql")
"""Ways to a store that is no file."""
RECLAIMED_ON_OPEN = pytest.mark.without(
    "postgres", "others may hold them: there, leases end when they run out"
)
TOKEN = "contract-token"
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@cache
def _migrated_file() -> bytes:
    with TemporaryDirectory() as folder:
        path = Path(folder, "queue.db")
        mqlite.open(path, clock=ManualClock()).close()
        return path.read_bytes()


class World:
    """A queue reached one way, its clock, and its file. `reuse_schema` saves the migrations, for a
    test that does not change the schema."""

    def __init__(self, way: str, path: Path, *, reuse_schema: bool = False, **options: Any) -> None:
        self.way = way
        self.path = path
        self._server = ExitStack()
        self.database = str(path)
        if way == "postgres":
            self.database = self._server.enter_context(postgres.borrowed_schema(reuse=reuse_schema))
        elif way == "libsql":
            self.database = self._server.enter_context(libsql.contract_server(path))
        elif reuse_schema:
            path.write_bytes(_migrated_file())
        self.clock = IdleClock()
        self.options = options
        self._own_roles: tuple[str, ...] = ()
        self._stack = ExitStack()
        self.open()

    def open(self) -> MQ:
        opened = _OPENERS[self.way](self.database, clock=self.clock, **self.options)
        self.mq, self.owner, self.connect = self._stack.enter_context(opened)
        self.handle = self.owner.inner if self.way == "async" else self.owner
        self.core: OpenDatabase = self.handle.core
        self.keep_roles()
        return self.mq

    def keep_roles(self, *roles: str) -> None:
        """Where several processes are at work, have the test's own take these roles too."""
        self._own_roles += roles
        if self.way == "processes":
            self.mq.own_roles = self._own_roles

    def close(self) -> None:
        self._stack.close()

    def reopen(self) -> MQ:
        self.close()
        return self.open()

    def end(self) -> None:
        """Nobody will open it again."""
        self._server.close()

    def maintain(self) -> None:
        self.owner.maintain()

    def at(self, ms: int) -> datetime:
        """The point in time `ms` from now on the injected clock."""
        return EPOCH + timedelta(milliseconds=self.clock.now() + ms)

    def later(self, ms: int) -> None:
        """Time passes, and everything that is due gets done."""
        self.clock.advance(ms)
        self.maintain()

    def rows(self, sql: str, *parameters: Any) -> list[tuple[Any, ...]]:
        """What another connection to the database sees."""
        if self.way == "postgres":
            return postgres.rows(self.database, sql, *parameters)
        if self.way == "libsql":
            return libsql.rows(self.database, sql, *parameters)
        uri = f"{self.path.absolute().as_uri()}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True)) as connection:
            return connection.execute(sql, parameters).fetchall()

    def change(self, sql: str) -> None:
        """Somebody changes the database behind our back."""
        if self.way in SERVERS:
            self.rows(sql)
            return
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute(sql)

    def problems(self) -> list[str]:
        """What the doctor finds wrong with the database."""
        if self.way in SERVERS:
            with mqlite.open(self.database, clock=self.clock) as mq:
                return mq.examine()
        with closing(sqlite3.connect(self.path)) as connection:
            return SqliteRunner(connection.cursor(), self.clock, NullNameCache()).run(
                doctor.examine()
            )

    def waiting(self, queue: str) -> int:
        return self.core.store.waiters.count_waiters(self._id(queue))

    def until_waiting(self, queue: str, number: int = 1) -> None:
        """Until so many long polls of the queue are asleep."""
        queue_id = self._id(queue)
        store: Any = self.core.store
        # On a server, a worker's last claim may still be under way in another thread.
        looking = (lambda: insight.merging(store)) if self.way in SERVERS else (lambda: False)
        eventually(
            lambda: (
                store.waiters.count_waiters(queue_id) == number
                and not insight.still_claiming(store, queue_id)
                and not looking()
            )
        )

    @contextmanager
    def wakes(self, queue: str) -> Iterator[list[int]]:
        """Collects how many receivers of the queue each commit asks to wake."""
        queue_id = self._id(queue)
        self.keep_roles("sender")
        waiters = self.core.store.waiters
        ready, seen = waiters.wake_for_new_messages, []

        def watched(id_: int, message_count: int) -> None:
            if id_ == queue_id:
                seen.append(message_count)
            ready(id_, message_count)

        waiters.wake_for_new_messages = watched  # type: ignore[method-assign]
        try:
            yield seen
        finally:
            del waiters.wake_for_new_messages

    def _id(self, queue: str) -> int:
        sql = "SELECT id FROM mqlite_queues WHERE name = ? AND deleted_at IS NULL"
        return int(self.rows(sql, queue)[0][0])


def together(count: int, work: Callable[[int], T]) -> list[T]:
    """Run `work(0)` to `work(count - 1)` in threads that start at the same moment."""
    barrier = threading.Barrier(count)

    def run(index: int) -> T:
        barrier.wait(PATIENCE_S)
        return work(index)

    futures = [start(run, index) for index in range(count)]
    return [future.result() for future in futures]


Opened = Iterator[tuple[MQ, Any, Callable[[], MQ]]]
"""The queue as tests see it, its in-process owner, and what makes another client."""


@contextmanager
def _sync(path: str, **options: Any) -> Opened:
    with mqlite.open(path, **options) as mq:
        yield mq, mq, lambda: mq


@contextmanager
def _async(path: str, **options: Any) -> Opened:
    with EventLoop() as loop:
        handle = loop.run(mqlite.open_async(path, **options))
        mq: Any = Blocking(handle, loop)
        try:
            yield mq, mq, lambda: mq
        finally:
            mq.close()


@contextmanager
def _http(path: str, **options: Any) -> Opened:
    with ExitStack() as stack:
        owner, url = stack.enter_context(_served(path, options))

        def connect() -> MQ:
            client = mqlite.connect(url, token=TOKEN, clock=options["clock"])
            return stack.enter_context(client)

        yield connect(), owner, connect


@contextmanager
def _http_async(path: str, **options: Any) -> Opened:
    with ExitStack() as stack:
        owner, url = stack.enter_context(_served(path, options))
        loop = stack.enter_context(EventLoop())

        def connect() -> Any:
            client = loop.run(mqlite.connect_async(url, token=TOKEN, clock=options["clock"]))
            mq = Blocking(client, loop)
            stack.callback(mq.close)
            return mq

        yield connect(), owner, connect


@contextmanager
def _processes(path: str, **options: Any) -> Opened:
    with spread(path, **options) as mq:
        yield mq, mq, lambda: mq


@contextmanager
def _served(path: str, options: dict[str, Any]) -> Iterator[tuple[mqlite.Embedded, str]]:
    with mqlite.open(path, **options) as owner, owner.serving(tokens=[TOKEN]) as url:
        yield owner, url


_OPENERS = {
    "sync": _sync,
    "async": _async,
    "http": _http,
    "http_async": _http_async,
    "processes": _processes,
    "postgres": _sync,
    "libsql": _sync,
}


class EventLoop:
    """An event loop in a thread of its own."""

    def __enter__(self) -> EventLoop:
        self._loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self.thread.join()
        self._loop.close()

    def start(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self.start(work).result()


class Blocking:
    """An `AsyncMQ` as an `MQ`: every method awaits the one of the same name."""

    def __init__(self, inner: mqlite.AsyncEmbedded | mqlite.AsyncClient, loop: EventLoop) -> None:
        self.inner = inner
        self.loop = loop

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.inner, name)
        if not callable(method):
            return method

        def call(*args: Any, **kwargs: Any) -> Any:
            answer = self.loop.run(method(*args, **kwargs))
            if type(answer) is list:
                return [self._handle(item) for item in answer]
            return answer

        return call

    def _handle(self, item: Any) -> Any:
        if not isinstance(item, AsyncMessage):
            return item
        *fields, _ = msgspec.structs.astuple(item)
        held = Held(*fields, self)
        held.inner = item
        return held


class Held(Message):
    """An `AsyncMessage` as a `Message`."""

    inner: AsyncMessage | None = None

    def complete(self, **result: Any) -> None:
        self._await("complete", **result)

    def abandon(self, delay: mqlite.durations.Duration = 0, **more: Any) -> None:
        self._await("abandon", delay, **more)

    def release(self, delay: Any = 0) -> None:
        self._await("release", delay)

    def reject(self, reason: str = "", description: str = "", **more: Any) -> None:
        self._await("reject", reason, description, **more)

    def defer(self) -> None:
        self._await("defer")

    def renew(self) -> RenewResult:
        return self._await("renew")

    def _await(self, method: str, *args: Any, **kwargs: Any) -> Any:
        return self.mq.loop.run(getattr(self.inner, method)(*args, **kwargs))
