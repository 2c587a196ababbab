"""Sends the requests of the MCP tools to the broker, and converts the broker's responses and errors
to text for the agent."""

from __future__ import annotations

import re
from contextlib import closing, suppress
from typing import Any, Final
from urllib.parse import urlsplit

import anyio
import anyio.to_thread
import msgspec
from mcp.server.mcpserver.exceptions import ToolError

from mqlite.client import older_brokers
from mqlite.client.call import ClientCall
from mqlite.client.error_responses import (
    DECODE_ERRORS,
    decode_error_body,
    is_broker_error,
    is_foreign_result,
    is_gateway_error,
)
from mqlite.client.retries import Attempt
from mqlite.client.sync_pool import BrokerConnectionPool
from mqlite.client.target import ClientConfig
from mqlite.errors import InvalidArgument, MqliteError, PermissionDenied, Unsupported
from mqlite.requests.jobs import Enqueue
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import ScheduleMessage, Send
from mqlite.runtime.threads import new_daemon_thread
from mqlite.transport.http import AttemptResult, RequestNotSent, Response, ResponseNotReceived
from mqlite.wire.contract import RetrySafety, Rpc
from mqlite.wire.lease_deadlines import ResponseTiming
from mqlite.wire.responses import Claimed, ClaimedDeferred, DamagedResult, check_sequence_numbers

DEFAULT_ENDPOINT: Final = "http://127.0.0.1:6754"

MAX_QUOTED_CHARS: Final = 4000
"""How many characters of an unexpected response an error message quotes."""

_MAX_CONCURRENT_CALLS: Final = 32
_ERROR_CODE: Final = re.compile(r"[a-z_]{1,64}")


def tool_error(code: str, text: str) -> ToolError:
    """Returns an error in the format that agents are told to expect: `error: code: text`."""
    return ToolError(f"error: {code}: {text}")


class _UnsupportedError(ToolError, Unsupported):
    """The broker lacks the operation or one of its fields. The library's requests may handle that."""


class _DeniedError(ToolError, PermissionDenied):
    """The token does not allow the request. The library's requests may handle that."""


def validate_endpoint_setting(text: str) -> str:
    """Validates the value of MQLITE_ENDPOINT, and returns it or the default. Raises InvalidArgument
    without quoting the value, which may contain a token."""
    endpoint = text.strip().rstrip("/") or DEFAULT_ENDPOINT
    try:
        scheme = urlsplit(endpoint).scheme
    except ValueError:
        scheme = ""
    if scheme not in ("http", "https"):
        raise InvalidArgument(
            f"MQLITE_ENDPOINT must be an http or https URL, such as {DEFAULT_ENDPOINT}"
        )
    return endpoint


class BrokerClient:
    """Sends requests to one broker, each over its own connection.

    Canceling a request closes only that connection. The broker notices the disconnect, and undoes a
    receive that was in progress.
    """

    def __init__(self, target: ClientConfig) -> None:
        self.target = target
        # A separate limit, so that long polls cannot use up the threads that read and write the MCP
        # protocol.
        self._limiter = anyio.CapacityLimiter(_MAX_CONCURRENT_CALLS)

    async def post(self, rpc: Rpc, request: dict[str, Any]) -> str:
        """Sends a request once, without retries, and returns the response's JSON text unchanged.
        Raises ToolError."""
        outcome = await self._exchange(rpc.path, msgspec.json.encode(request))
        policy = self.target.proxy_policy
        if isinstance(outcome, Response) and 200 <= outcome.status < 300:
            try:
                text = _result_text(outcome.body, rpc, request)
            except (DamagedResult, *DECODE_ERRORS):
                if not policy.has_reached_broker:
                    raise _not_a_broker_error(outcome) from None
                outcome = ResponseNotReceived(f"a gateway returned {_excerpt(outcome)}")
            else:
                policy.has_reached_broker = True
                return text
        elif isinstance(outcome, Response) and is_broker_error(outcome):
            policy.has_reached_broker = True
        is_read_only = rpc.safety is RetrySafety.READ
        raise _error_for_outcome(outcome, self.target.base_url, is_read_only=is_read_only)

    async def _exchange(self, path: str, body: bytes) -> AttemptResult:
        connections = BrokerConnectionPool(self.target)
        timeout = self.target.timeouts.response_ms / 1000
        attempt = Attempt(path, body, timeout, aborted_on_close=True)
        try:
            return await anyio.to_thread.run_sync(
                _send, connections, attempt, abandon_on_cancel=True, limiter=self._limiter
            )
        except anyio.get_cancelled_exc_class():
            # Close in a thread, because closing waits for an attempt that is still connecting.
            new_daemon_thread(connections.close, "mqlite closing").start()
            raise


def _send(connections: BrokerConnectionPool, attempt: Attempt) -> AttemptResult:
    with closing(connections):
        return connections.send_attempt(attempt)


class _ReceivedMessage(msgspec.Struct):
    seq_number: int = 0


class _ReceivedBatch(msgspec.Struct):
    messages: list[_ReceivedMessage] | None = None


def _result_text(body: bytes, rpc: Rpc, request: dict[str, Any]) -> str:
    """Returns the body of a successful response. Raises DamagedResult or one of `DECODE_ERRORS` if
    it is no broker's result, such as a proxy's page."""
    if is_foreign_result(body, rpc.response_type):
        raise DamagedResult
    if rpc.response_type in (Claimed, ClaimedDeferred):
        messages = msgspec.json.decode(body, type=_ReceivedBatch).messages or []
        check_sequence_numbers([each.seq_number for each in messages])
    elif issubclass(rpc.request_type, Send | ScheduleMessage | Publish | Enqueue) or rpc.settles:
        # An agent takes any result of these as proof, so they get the library's checks.
        call = ClientCall(msgspec.convert(request, rpc.request_type))
        with suppress(MqliteError):  # The text reports a lost lease or a refused message itself.
            call.decode_result(body, ResponseTiming(0, ""))
    return body.decode()


def _error_for_outcome(outcome: AttemptResult, base_url: str, *, is_read_only: bool) -> ToolError:
    """Returns the error for a failed request. Its code says whether the request may have had an
    effect."""
    if isinstance(outcome, Response) and not is_gateway_error(outcome):
        return _error_for_response(outcome)
    if isinstance(outcome, Response):
        # A gateway, such as a proxy, has answered in the broker's place. The broker may still have
        # received the request, so treat its response as lost.
        outcome = ResponseNotReceived(f"a gateway returned {_excerpt(outcome)}")
    description = f"no response from the broker at {base_url}: {outcome.reason[:MAX_QUOTED_CHARS]}"
    if is_read_only or isinstance(outcome, RequestNotSent):
        return tool_error("unavailable", f"{description}; nothing was done")
    return tool_error("outcome_unknown", f"{description}; it may or may not have been done")


def _error_for_response(response: Response) -> ToolError:
    """Converts the broker's error response.

    A broker that lacks the operation responds with the code `not_found`. We report `unsupported`
    instead, because an agent would take `not_found` to mean that a queue is missing.
    """
    envelope = decode_error_body(response)
    if envelope is None or not _ERROR_CODE.fullmatch(envelope.code):
        return _not_a_broker_error(response)
    lacks_operation = older_brokers.lacks_operation(response.status, envelope.message)
    error = tool_error("unsupported" if lacks_operation else envelope.code, _excerpt(response))
    if lacks_operation or older_brokers.find_unknown_field(response.status, envelope.message):
        return _UnsupportedError(*error.args)
    return _DeniedError(*error.args) if envelope.code == PermissionDenied.code else error


def _not_a_broker_error(response: Response) -> ToolError:
    return tool_error(
        "internal",
        "the endpoint's response is not an mqlite broker's; is MQLITE_ENDPOINT right? "
        f"{_excerpt(response)}",
    )


def _excerpt(response: Response) -> str:
    body = response.body.decode(errors="replace").strip()
    return f"HTTP status {response.status} {body[:MAX_QUOTED_CHARS]}"
