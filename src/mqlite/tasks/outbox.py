"""Defines the results of `App.outbox`. They find the app's connection at each request, because it
may not be open yet, and a test replaces it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from mqlite.embedded.joined import AsyncOutbox, Outbox
from mqlite.requests.base import Request
from mqlite.tasks.steps.transactions import is_async_connection

if TYPE_CHECKING:
    from mqlite.tasks.connection import AppConnection

T = TypeVar("T")


class _InTransaction:
    def __init__(self, get_connection: Callable[[], AppConnection], transaction: Any) -> None:
        self._get_connection, self._on = get_connection, transaction
        self.clock = get_connection().clock


class AppOutbox(_InTransaction, Outbox):
    def do(self, request: Request[T], /) -> T:
        return self._get_connection().do_in_transaction(request, self._on)


class AsyncAppOutbox(_InTransaction, AsyncOutbox):
    async def do(self, request: Request[T], /) -> T:
        return await self._get_connection().do_in_transaction_async(request, self._on)


def outbox_of(get_connection: Callable[[], AppConnection], on: Any) -> Outbox | AsyncOutbox:
    return (AsyncAppOutbox if is_async_connection(on) else AppOutbox)(get_connection, on)
