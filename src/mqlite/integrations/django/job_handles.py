"""Connects the `TaskJob`s of Django's tasks to their database."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

from asgiref.sync import sync_to_async
from django.db import connections

import mqlite
from mqlite.integrations.django import database, test_workers
from mqlite.queue import MQ, AsyncMQ
from mqlite.requests.base import Request
from mqlite.tasks.connection import AppConnection
from mqlite.tasks.location import size_limits

T = TypeVar("T")

_connections_by_location: Final[dict[str, AppConnection]] = {}
"""Django creates a backend for each thread, and they all share one handle."""


def connection_for(alias: str, schema: str, open_handle: Callable[[], MQ]) -> AppConnection:
    """`open_handle` is the backend's function, which knows how to join a `TestCase`."""
    if test_workers.is_testing():
        return _TestConnection(alias, schema, open_handle)
    return _shared_connection(alias, schema)


def close_all() -> None:
    """Closes the shared handles. The next use opens them again."""
    for connection in [*_connections_by_location.values()]:
        connection.close()


def _shared_connection(alias: str, schema: str) -> AppConnection:
    database.check_test_access(connections[alias])
    location = database.mqlite_location_of(alias, schema)
    if location not in _connections_by_location:
        connection = AppConnection(lambda: mqlite.open(location, **size_limits()))
        _connections_by_location.setdefault(location, connection)
    return _connections_by_location[location]


class _TestConnection(AppConnection):
    """Only the test's own thread sees the transaction of a `TestCase`, so async calls go there."""

    def __init__(self, alias: str, schema: str, open_handle: Callable[[], MQ]) -> None:
        super().__init__(open_handle)
        self._alias, self._schema = alias, schema

    def _is_in_test_case(self) -> bool:
        return database.is_in_test_case(connections[self._alias])

    @property
    def mq(self) -> MQ:
        if self._is_in_test_case():
            return super().mq
        return _shared_connection(self._alias, self._schema).mq

    async def async_handle(self) -> AsyncMQ:
        if await sync_to_async(self._is_in_test_case)():
            return cast(AsyncMQ, _OnTestThread(await sync_to_async(lambda: self.mq)()))
        return await _shared_connection(self._alias, self._schema).async_handle()


class _OnTestThread:
    def __init__(self, mq: MQ) -> None:
        self._mq = mq

    async def do(self, request: Request[T], /) -> T:
        return await sync_to_async(self._mq.do)(request)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._mq, name)
