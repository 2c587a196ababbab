"""The fast path: serves requests by callbacks, without an asyncio task.

A send, a settlement or a claim of what is there waits for one thing. Told it by a callback, it
needs no task, no future and no chain of coroutines (measured for sends of 64 connections: 12 of a
request's 70 us of processor time). What turns out to need a task gets one, and goes on where it is.

Clients send the same header with every request of a kind, but for the length of the body.
So it is read once (measured: another 15 us).
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from mqlite.broker.app import LOGGER, Broker
from mqlite.broker.asgi import Receive, Scope, Send
from mqlite.broker.auth import Rights, holder
from mqlite.broker.budget import NoRoom
from mqlite.broker.routes import DirectRoute, HttpResponse
from mqlite.engine.admin.keys import Presented

Start = Callable[[Callable[[Scope, Receive, Send], Awaitable[None]]], None]
"""Start a task that answers a request as an ASGI application does."""


_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)(?=\r\n)", re.IGNORECASE)
_MOST_DIGITS: Final = 5
_MOST_BYTES: Final = 8 * 1024
"""Of a header that is learned, and so kept for as long as its connection."""


class DirectHeader:
    """The header of a request that a `DirectCall` can answer: where it leads, and who sends it."""

    __slots__ = ("_after", "_before", "_rights", "broker", "path", "route", "scope")

    def __init__(self, broker: Broker, route: DirectRoute, scope: Scope) -> None:
        self.broker = broker
        self.route = route
        self.scope = scope
        self.path: str = scope["path"]
        self._rights: Rights | bytes | None = None
        self._before = self._after = b""

    @classmethod
    def of(cls, broker: Broker, scope: Scope) -> DirectHeader | None:
        """None where the request needs a task."""
        method, path = scope["method"], scope["path"]
        route = broker.contract_of(path).route(method, path, path)
        if isinstance(route, DirectRoute) and route.method == method:
            return cls(broker, route, scope)
        return None

    def identify(self) -> Rights | bytes:
        """As `Authenticator.identify`, which sees nothing else."""
        if self._rights is None:
            self._rights = self.broker.auth.identify(self.path, self.scope["headers"])
        return self._rights

    def learn(self, request: bytes, body: bytes | bytearray) -> bool:
        """Take note of how the header is written in a whole `request`, of which this is the body.
        Whether it can be told again."""
        end = request.find(b"\r\n\r\n") + 4
        if end > _MOST_BYTES:
            return False
        length = _LENGTH.search(request, 0, end)
        if length is None or int(length[1]) != len(body) or end + len(body) != len(request):
            return False
        self._before, self._after = request[: length.start(1)], request[length.end(1) : end]
        return True

    def body_of(self, data: bytes) -> bytes | None:
        """The body, if this is one whole request that has the header which was learned, but for
        the length."""
        before, after = self._before, self._after
        if not data.startswith(before):
            return None
        at = len(before)
        end = data.find(b"\r", at, at + _MOST_DIGITS + 1)
        begins = end + len(after)
        length = data[at:end]
        if not (end > 0 and data.startswith(after, end) and length.isdigit()):
            return None
        return data[begins:] if int(length) == len(data) - begins else None


class DirectCall:
    """A request that has arrived as a whole, and whose `Respond` can be used; it waits itself for
    what it asks the queue for. Belongs to the broker's loop."""

    __slots__ = ("_answered", "_broker", "_call", "_header", "_request", "_route", "_start")

    def __init__(self, header: DirectHeader, receive: Receive, start: Start) -> None:
        self._header = header
        self._broker = broker = header.broker
        self._route = route = header.route
        self._call = broker.call(route, header.path, header.scope, receive, time.perf_counter())
        self._start = start
        self._answered = False

    def begin(self, body: bytes | bytearray, alone: bool) -> None:
        """Called once the connection has read what is there: some are answered at once."""
        self._call.alone = alone
        try:
            rights = self._header.identify()
            if isinstance(rights, bytes):
                answer = self._broker.keys.ask(rights)
                answer.add_done_callback(partial(self._looked_up, body))
            else:
                self._go_on(body, rights)
        except Exception as problem:
            self.set_exception(problem)

    def _looked_up(self, body: bytes | bytearray, found: asyncio.Future[Presented]) -> None:
        try:
            rights, self._call.key_id = holder(found.result())
            self._go_on(body, rights)
        except BaseException as problem:
            self.set_exception(problem)

    def _go_on(self, body: bytes | bytearray, rights: Rights) -> None:
        call, broker = self._call, self._broker
        call.rights, call.admitted = rights, time.perf_counter()
        share = broker.admit(call, self._route)
        self._request = self._route.read(call.take(body, share, broker.limits.request_bytes))
        if not self._route.begin(call, self._request, self):
            self._go_on_in_task()

    def _go_on_in_task(self) -> None:
        self._answered = True
        self._start(partial(self._broker.go_on, self._call, self._route, self._request))

    def done(self) -> bool:
        return self._answered

    def set_result(self, result: Any, /) -> None:
        try:
            answer = self._route.told(self._call, self._request, result)
            if answer is not None:
                self._broker.hold(answer, self._call)
        except Exception as problem:
            self.set_exception(problem)
        else:
            if answer is None:
                self._go_on_in_task()
            elif self._call.undo is None:
                self._answer(answer)
            else:
                # A round of the loop in which it can notice that the client has gone. What is
                # scheduled while the request is read still runs before the next read.
                soon = asyncio.get_running_loop().call_soon
                if self._call.alone:
                    soon(soon, partial(self._answer, answer))
                else:
                    soon(self._answer, answer)

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, NoRoom):  # which a task waits for
            self._go_on_in_task()
        else:
            self._answer(self._broker.refuse(error, self._call))

    def _answer(self, answer: HttpResponse) -> None:
        self._answered = True
        try:
            delivered = self._broker.respond(answer, self._call.scope)
            if isinstance(delivered, bool):
                self._call.end(delivered=delivered)
            else:
                delivered.add_done_callback(self._delivered)
            self._broker.record(answer, self._call)
        except Exception:  # other senders are to be told theirs
            LOGGER.exception("could not send or log the response")

    def _delivered(self, delivered: asyncio.Future[bool]) -> None:
        self._call.end(delivered=not delivered.cancelled() and delivered.result())
