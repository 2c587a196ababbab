"""Reads the body of an HTTP request, within two limits.

`max_bytes` limits the size of this one body. The broker's budget limits the total size of all
bodies in progress, and `share` is the part of the budget that this kind of request may use.
"""

from __future__ import annotations

from mqlite.broker.asgi import BUFFERED_BODY_SCOPE_KEY, Event, get_header
from mqlite.broker.budget import BudgetShare
from mqlite.broker.routes import ServerCall
from mqlite.errors import Canceled, MessageTooLarge


async def read_body(call: ServerCall, share: BudgetShare, max_bytes: int) -> bytes | bytearray:
    """Reads the whole body, and counts it against the budget as it arrives.

    Raises MessageTooLarge above `max_bytes`, Unavailable if the budget is full, and Canceled if the
    client disconnects.
    """
    # The built-in server can hand over a small, complete body without an await.
    get_buffered_body = call.scope.get(BUFFERED_BODY_SCOPE_KEY)
    body: bytes | None = get_buffered_body() if get_buffered_body is not None else None
    if body is not None:
        accept_complete_body(call, body, share, max_bytes)
        return body

    # This check comes first, because `receive` may ask the client for the body with 100 Continue.
    content_length = get_header(call.scope, b"content-length")
    if content_length is not None and content_length.isdigit() and int(content_length) > max_bytes:
        raise _too_large_error(max_bytes)
    event = await call.asgi_receive()
    if not event.get("more_body"):
        body = _body_chunk(event)
        accept_complete_body(call, body, share, max_bytes)
        return body

    buffer = bytearray()
    while True:
        chunk = _body_chunk(event)
        _count_in_budget(call, len(chunk), share)
        buffer += chunk
        if len(buffer) > max_bytes:
            raise _too_large_error(max_bytes)
        if not event.get("more_body"):
            return buffer
        event = await call.asgi_receive()


def accept_complete_body(
    call: ServerCall, body: bytes | bytearray, share: BudgetShare, max_bytes: int
) -> None:
    """Counts a body that has already arrived against the budget. Raises Unavailable if the budget
    is full, and MessageTooLarge above `max_bytes`."""
    _count_in_budget(call, len(body), share)
    if len(body) > max_bytes:
        raise _too_large_error(max_bytes)


def _count_in_budget(call: ServerCall, size: int, share: BudgetShare) -> None:
    """Counts `size` more bytes of the body. Raises Unavailable if the budget is full."""
    call.budget.add_request_bytes(size, share)
    call.budgeted_body_bytes += size


def _body_chunk(event: Event) -> bytes:
    """Returns the body bytes of an ASGI event. Raises Canceled if the event is a disconnect."""
    if event["type"] == "http.disconnect":
        raise Canceled("the client disconnected")
    chunk: bytes = event.get("body", b"")
    return chunk


def _too_large_error(max_bytes: int) -> MessageTooLarge:
    return MessageTooLarge(f"the request is larger than {max_bytes} bytes")
