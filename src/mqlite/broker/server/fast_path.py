"""The fast path: serves requests with callbacks, without an asyncio task. The code calls such
requests direct.

A request to send, settle (such as complete) or receive messages usually needs only one result from
the store, so a callback suffices. That saves 12 of a send's 70 microseconds of processor time with
64 connections. A request that turns out to need a task continues in one.

A client's requests of one kind have identical headers, except for Content-Length. So the header is
parsed once and then matched as bytes, which saves another 15 microseconds.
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
from mqlite.broker.auth import GrantedPermissions, verify_key
from mqlite.broker.budget import BudgetFull
from mqlite.broker.routes import FastPathRoute, HttpResponse
from mqlite.engine.admin.keys import TokenLookup

StartTask = Callable[[Callable[[Scope, Receive, Send], Awaitable[None]]], None]
"""Starts a task in which the given ASGI application finishes the request."""


_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)(?=\r\n)", re.IGNORECASE)
_MAX_LENGTH_DIGITS: Final = 5
_MAX_CACHED_HEADER_BYTES: Final = 8 * 1024
"""The size limit of a cached header, which stays in memory as long as its connection."""


class FastPathHeader:
    """The parsed header of a request that can take the fast path, with its route and credential."""

    __slots__ = ("_after_length", "_before_length", "_rights", "broker", "path", "route", "scope")

    def __init__(self, broker: Broker, route: FastPathRoute, scope: Scope) -> None:
        self.broker = broker
        self.route = route
        self.scope = scope
        self.path: str = scope["path"]
        self._rights: GrantedPermissions | bytes | None = None
        """The cached result of `rights_or_key_digest`."""
        self._before_length = self._after_length = b""

    @classmethod
    def for_request(cls, broker: Broker, scope: Scope) -> FastPathHeader | None:
        """Returns the header of a request, or None if its route does not support the fast path."""
        method, path = scope["method"], scope["path"]
        # At this point `path` is still the raw URL with its query, so it is also the raw target.
        route = broker.contract_of(path).find_route(method, path, path)
        if isinstance(route, FastPathRoute) and route.method == method:
            return cls(broker, route, scope)
        return None

    def rights_or_key_digest(self) -> GrantedPermissions | bytes:
        """Returns the request's rights, or the digest of an access key that must be looked up in
        the database. The result depends only on the header, so it is cached."""
        if self._rights is None:
            self._rights = self.broker.auth.rights_or_key_digest(self.path, self.scope["headers"])
        return self._rights

    def try_cache_raw_header(self, request: bytes, body: bytes | bytearray) -> bool:
        """Remembers the raw header of `request`, as the two parts before and after the
        Content-Length value, so that `body_if_header_matches` can recognize later requests with the same header.

        Returns False if the header is too large, or if `request` is not exactly one request with
        this body.
        """
        header_end = request.find(b"\r\n\r\n") + 4
        if header_end > _MAX_CACHED_HEADER_BYTES:
            return False
        length_match = _CONTENT_LENGTH.search(request, 0, header_end)
        if (
            length_match is None
            or int(length_match[1]) != len(body)
            or header_end + len(body) != len(request)
        ):
            return False
        self._before_length, self._after_length = (
            request[: length_match.start(1)],
            request[length_match.end(1) : header_end],
        )
        return True

    def body_if_header_matches(self, data: bytes) -> bytes | None:
        """Returns the body if `data` is exactly one request with the cached header, apart from
        Content-Length. Otherwise returns None."""
        prefix, suffix = self._before_length, self._after_length
        if not data.startswith(prefix):
            return None
        length_start = len(prefix)
        length_end = data.find(b"\r", length_start, length_start + _MAX_LENGTH_DIGITS + 1)
        body_start = length_end + len(suffix)
        length = data[length_start:length_end]
        if not (length_end > 0 and data.startswith(suffix, length_end) and length.isdigit()):
            return None
        return data[body_start:] if int(length) == len(data) - body_start else None


class FastPathCall:
    """Runs one completely received request on the fast path. Use it only on the event loop.

    The store treats this object as a future, and reports the outcome by calling `set_result` or
    `set_exception`. The request's state is in `_call`, a `ServerCall`, as it is for any request.
    """

    __slots__ = ("_broker", "_call", "_done", "_header", "_request", "_route", "_start")

    def __init__(self, header: FastPathHeader, receive: Receive, start: StartTask) -> None:
        self._header = header
        self._broker = broker = header.broker
        self._route = route = header.route
        self._call = broker.new_call(route, header.path, header.scope, receive, time.perf_counter())
        self._start = start
        self._done = False

    def begin(self, body: bytes | bytearray, alone: bool) -> None:
        """Authenticates and submits the request. The response may be sent before this returns, so
        the connection must have finished parsing its data.

        `alone` means that no concurrent request is expected, so the store need not wait to commit
        several requests together.
        """
        self._call.is_only_request = alone
        try:
            rights = self._header.rights_or_key_digest()
            if isinstance(rights, bytes):
                lookup = self._broker.keys.submit(rights)
                lookup.add_done_callback(partial(self._on_key_lookup, body))
            else:
                self._submit(body, rights)
        except Exception as problem:
            self.set_exception(problem)

    def _on_key_lookup(
        self, body: bytes | bytearray, lookup_future: asyncio.Future[TokenLookup]
    ) -> None:
        """Continues `begin` once the access key has been looked up in the database."""
        try:
            rights, self._call.key_id = verify_key(lookup_future.result())
            self._submit(body, rights)
        except BaseException as problem:
            self.set_exception(problem)

    def _submit(self, body: bytes | bytearray, rights: GrantedPermissions) -> None:
        call, broker = self._call, self._broker
        call.permissions, call.authenticated_at_s = rights, time.perf_counter()
        share = broker.admit_request(call, self._route)
        self._request = self._route.decode_body(
            call.accept_complete_body(body, share, broker.limits.request_bytes)
        )
        if not self._route.try_submit(call, self._request, self):
            self._continue_in_task()

    def _continue_in_task(self) -> None:
        self._done = True
        self._start(
            partial(self._broker.finish_fast_path_request, self._call, self._route, self._request)
        )

    def done(self) -> bool:
        """Whether this call no longer waits for the store, because it has responded or moved to a
        task."""
        return self._done

    def set_result(self, result: Any, /) -> None:
        try:
            response = self._route.to_response(self._call, self._request, result)
            if response is not None:
                self._broker.move_budget_to_response(response, self._call)
        except Exception as problem:
            self.set_exception(problem)
        else:
            if response is None:
                self._continue_in_task()
            elif self._call.undo_if_undelivered is None:
                self._send_response(response)
            else:
                # The response carries leased messages, which `undo_if_undelivered` releases if the client is gone.
                # So let the event loop check the socket for a disconnect before responding.
                #
                # With `alone`, this code may run inside the socket's read callback. One `call_soon`
                # would then respond before the loop handles the socket again, so it takes two.
                soon = asyncio.get_running_loop().call_soon
                if self._call.is_only_request:
                    soon(soon, partial(self._send_response, response))
                else:
                    soon(self._send_response, response)

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, BudgetFull):  # No memory for the response; a task can wait and retry.
            self._continue_in_task()
        else:
            self._send_response(self._broker.error_response(error, self._call))

    def _send_response(self, response: HttpResponse) -> None:
        self._done = True
        try:
            delivered = self._broker.send_via_builtin_server(response, self._call.scope)
            if isinstance(delivered, bool):
                self._call.release_all_budget(delivered=delivered)
            else:
                delivered.add_done_callback(self._on_delivery)
            self._broker.record_finished_request(response, self._call)
        except Exception:
            # The store reports a batch of results in a loop. Do not raise, so that the other
            # requests of that batch still get their responses.
            LOGGER.exception("could not send or log the response")

    def _on_delivery(self, delivered: asyncio.Future[bool]) -> None:
        self._call.release_all_budget(delivered=not delivered.cancelled() and delivered.result())
