"""A client for Hrana, libSQL's HTTP protocol. Each batch of statements takes one round trip.

A transaction that spans several round trips uses one *stream*, which is a session on the server.
Each response carries a *baton*: a single-use token that the next request must present to continue
the stream.

The body of an HTTP request is a list of *protocol requests*, here a batch, a "close", or both. The
private structs mirror the JSON of the response: a `_Pipeline` has one `_Result` for each protocol
request, and the `_Batch` inside it has a result or an error for each statement.
"""

from __future__ import annotations

import math
import ssl
import time
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from time import monotonic
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from mqlite import __version__
from mqlite.engine.steps import Row
from mqlite.errors import InvalidArgument
from mqlite.runtime.locks import new_lock
from mqlite.stores.libsql.failures import (
    NoDatabase,
    Refused,
    ResponseLost,
    Unreachable,
    statement_error,
)
from mqlite.stores.libsql.location import LibsqlLocation
from mqlite.transport.http import (
    AttemptResult,
    HttpClientConnection,
    IdleConnections,
    Origin,
    RequestNotSent,
    Response,
    describe_network_error,
)
from mqlite.types.integers import MAX_INT64

PATH: Final = "/v2/pipeline"
RESPONSE_TIMEOUT_S: Final = 10.0
"""How long to wait for a response. A statement might first wait for another client's transaction.
The server ends a transaction that blocks another after 5 s, so this must be longer than that."""
_CONNECT_S: Final = 5.0
_FIRST_PAUSE_S: Final = 0.04
"""The pause before the first retry of a request that did not reach the server. It then doubles."""
_CLOSE_REQUEST: Final = {"type": "close"}
_MAX_REASON_CHARS: Final = 500
_EXPIRED_CODE: Final = "STREAM_EXPIRED"
"""The error code for a stream that the server has already closed."""
_SHUTDOWN_MESSAGE: Final = "Namespace store has shutdown"
"""What sqld, libSQL's server program, responds while it shuts down."""
_MAX_PARAMETER_BYTES: Final = 5_000_000
"""sqld's size limit for one parameter of a statement."""
_REDIRECT_HINT: Final = "; it redirects to another host, to which the token is not sent"


class Query(NamedTuple):
    """A statement with positional or named parameters."""

    sql: str
    params: Sequence[Any] | Mapping[str, Any] = ()
    returns_rows: bool = True
    """Whether the server should return the result rows."""
    error_on_failure: type[Exception] | None = None
    """If set, a failure of the statement raises this exception instead of the `sqlite3` error."""


class _Value(msgspec.Struct):
    type: str
    value: Any = None
    base64: str = ""


class _Column(msgspec.Struct):
    name: str | None = None


class QueryResult(msgspec.Struct):
    """The result of a statement. `encoded` holds its rows in Hrana's form."""

    encoded: list[list[_Value]] = msgspec.field(name="rows", default_factory=list)
    cols: list[_Column] = []
    affected_row_count: int = 0
    last_insert_rowid: str | None = None

    def rows(self) -> list[Row]:
        return [tuple([_decode(value) for value in row]) for row in self.encoded]


class _Error(msgspec.Struct):
    message: str = ""
    code: str | None = None
    error: str = ""
    """Used instead of `message` in errors from the server's HTTP layer."""


class _Batch(msgspec.Struct):
    step_results: list[QueryResult | None]
    step_errors: list[_Error | None]


class _Response(msgspec.Struct):
    result: _Batch | None = None


class _Result(msgspec.Struct):
    response: _Response | None = None
    error: _Error | None = None


class _Pipeline(msgspec.Struct):
    results: list[_Result]
    baton: str | None = None
    base_url: str | None = None


_encode_json: Final = msgspec.json.Encoder().encode
_pipeline_decoder: Final = msgspec.json.Decoder(_Pipeline)
_error_decoder: Final = msgspec.json.Decoder(_Error)


class HranaClient:
    """Sends requests to a libSQL server over keep-alive connections. Thread-safe."""

    def __init__(self, location: LibsqlLocation) -> None:
        self.location = location
        self.round_trips = 0
        """The number of responses received."""
        self.last_round_trip_s = 0.0
        """The duration of the last round trip."""
        self.busy_connection_count = 0
        """The number of connections with a request in flight."""
        self.on_retry: Callable[[], None] = lambda: None
        """Called before a request that did not reach the server is sent again."""
        headers = {
            "Content-Type": "application/json",
            "Accept-Encoding": "identity",
            "User-Agent": f"mqlite-python/{__version__}",
        }
        if location.token:
            headers["Authorization"] = f"Bearer {location.token}"
        self._headers = headers
        self._idle: defaultdict[str, IdleConnections] = defaultdict(IdleConnections)
        """The idle connections, by base URL."""
        self._lock = new_lock()

    def post(self, base: str, body: bytes, deadline: float) -> Response:
        """Sends a request and returns the response.

        A request that cannot have reached the server is retried until the deadline (monotonic
        seconds), and then raises Unreachable. Raises ResponseLost if it was sent, but no
        response came.
        """
        pause = _FIRST_PAUSE_S
        while True:
            started = monotonic()
            result = self._attempt(base, body)
            if isinstance(result, Response):
                self.round_trips += 1
                self.last_round_trip_s = monotonic() - started
                return result
            if not isinstance(result, RequestNotSent):
                raise ResponseLost(result.reason)
            if monotonic() + pause >= deadline:
                raise Unreachable(result.reason)
            self.on_retry()
            time.sleep(pause)
            pause = min(2 * pause, 1.0)

    @property
    def idle_connection_count(self) -> int:
        """The number of idle connections."""
        return sum(map(len, [*self._idle.values()]))

    def _attempt(self, base: str, body: bytes) -> AttemptResult:
        """Sends the request once. Returns the response, `RequestNotSent` if the request was not sent, or
        another failure if its response was lost."""
        connection = self._take_connection(base)
        try:
            try:
                if connection.sock is None:
                    connection.connect()
                assert connection.sock is not None
                connection.sock.settimeout(RESPONSE_TIMEOUT_S)
                connection.send_request(PATH, body)
            except OSError as error:
                connection.close()
                return RequestNotSent(describe_network_error(error))
            result = connection.read_response()
            if not isinstance(result, Response):
                connection.close()
            return result
        except BaseException:
            connection.close()
            raise
        finally:
            with self._lock:
                self.busy_connection_count -= 1
                self._idle[base].put(connection)

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context()

    def _take_connection(self, base: str) -> HttpClientConnection:
        with self._lock:
            self.busy_connection_count += 1
            if connection := self._idle[base].take():
                return connection
        tls = self._tls if urlsplit(base).scheme == "https" else None
        return HttpClientConnection(Origin(base, self._headers, tls), _CONNECT_S)

    def close(self) -> None:
        with self._lock:
            for idle in self._idle.values():
                idle.close()


class Stream:
    """A sequence of batches that the server runs on one database connection. A batch stops at its
    first failing statement."""

    def __init__(self, server: HranaClient) -> None:
        self._server = server
        self._base = server.location.base_url
        self._redirect_declined = False
        """Whether the server has asked to continue this stream at a URL that is not trusted with
        the authentication token. The stream then keeps its old URL."""
        self._baton: str | None = None
        self.is_open = False
        """Whether the stream has started and has not been closed."""

    def execute(
        self,
        queries: Sequence[Query],
        deadline: float,
        *,
        on_error_sql: str = "",
        close_stream: bool = False,
    ) -> list[QueryResult]:
        """Runs the statements as one batch, and returns their results.

        If one fails, the server runs the SQL `on_error_sql`, and this raises the error as `sqlite3` would.
        `last` closes the stream afterwards. Also raises Refused, and the errors of `HranaClient.post`.
        """
        steps: list[dict[str, Any]] = [{"stmt": _encode_statement(each)} for each in queries]
        # Hrana calls a batch's statements "steps". Each runs only if the previous one succeeded.
        for previous, step in enumerate(steps[1:]):
            step["condition"] = {"type": "ok", "step": previous}
        if on_error_sql:
            last_did_not_succeed = {"type": "not", "cond": {"type": "ok", "step": len(queries) - 1}}
            steps.append(
                {
                    "stmt": {"sql": on_error_sql, "want_rows": False},
                    "condition": last_did_not_succeed,
                }
            )
        batch = self._send(
            [{"type": "batch", "batch": {"steps": steps}}], deadline, last=close_stream
        )[0]
        if batch.error is not None:
            raise _statement_failure(batch.error, queries)
        if batch.response is None or batch.response.result is None:
            raise ResponseLost("invalid libSQL response; check the database URL")
        outcome = batch.response.result
        for query, error in zip(queries, outcome.step_errors, strict=False):
            if error is not None:
                raise (
                    query.error_on_failure()
                    if query.error_on_failure
                    else _statement_failure(error, [query])
                )
        results = [each for each in outcome.step_results[: len(queries)] if each is not None]
        if len(results) != len(queries):
            raise ResponseLost("invalid libSQL response; check the database URL")
        return results

    def close(self) -> None:
        """Closes the stream, which rolls back any open transaction. If this request is lost, the
        server rolls back after its idle timeout."""
        if self._baton is not None:
            self._send([], monotonic(), last=True)

    def _send(
        self, requests: list[dict[str, Any]], deadline: float, *, last: bool
    ) -> list[_Result]:
        """Sends the protocol requests in one HTTP request, and returns their results. Keeps the
        baton for the next call."""
        # Without a baton, the server would start a new stream, outside our transaction. So refuse
        # the request here. The status is a placeholder, since nothing is sent.
        if self.is_open and self._baton is None:
            raise Refused(200, "it has ended the transaction", in_open_transaction=True)
        baton = self._baton
        try:
            body = _encode_json(
                {"baton": baton, "requests": [*requests, _CLOSE_REQUEST] if last else requests}
            )
        except UnicodeEncodeError:
            raise InvalidArgument("a text with a lone surrogate cannot be stored") from None
        self._baton = None  # a baton is valid for one request, whatever its outcome
        response = self._server.post(self._base, body, deadline)
        if response.status != 200:
            refusal = _refusal(
                response,
                kept=baton is not None,
                hint=_REDIRECT_HINT if self._redirect_declined else "",
            )
            if requests and isinstance(refusal, Refused):
                # The transaction might still hold the database's write lock. Keep the baton after
                # all, so that `close` can try to roll back.
                self._baton = baton
            raise refusal
        try:
            pipeline = _pipeline_decoder.decode(response.body)
        except (msgspec.DecodeError, RecursionError):
            raise ResponseLost("invalid libSQL response; check the database URL") from None
        if len(pipeline.results) < len(requests):
            raise ResponseLost("invalid libSQL response; check the database URL")
        self.is_open = not last
        self._baton = None if last else pipeline.baton
        if pipeline.base_url:
            redirect_base = self._server.location.redirect_base_url(pipeline.base_url)
            self._redirect_declined = redirect_base is None
            self._base = redirect_base or self._base
        return pipeline.results


def _refusal(response: Response, *, kept: bool, hint: str) -> Exception:
    """Returns the error for a status other than 200.

    A proxy can return a 5xx status while the server still runs the request, so the outcome then
    counts as unknown. `kept` is whether the request continued an open transaction, and `hint` is
    appended to the message.
    """
    try:
        error = _error_decoder.decode(response.body)
    except (msgspec.DecodeError, RecursionError):
        error = _Error(_plain_text(response.body))
    if error.code and error.code.startswith("SQL"):
        return _statement_failure(error)
    status = f"HTTP status {response.status}"
    message_text = (error.message or error.error)[:_MAX_REASON_CHARS]
    if response.status == 404 or message_text == _SHUTDOWN_MESSAGE:
        return NoDatabase(
            response.status, (message_text or status) + hint, in_open_transaction=kept
        )
    if response.status >= 500 and error.code != _EXPIRED_CODE:
        return ResponseLost(f"{status}: {message_text}" if message_text else status)
    return Refused(response.status, (message_text or status) + hint, in_open_transaction=kept)


def _plain_text(body: bytes) -> str:
    """Returns sqld's one-line explanation of a protocol error, or "" for a proxy's error page."""
    text = body[:_MAX_REASON_CHARS].decode(errors="replace").strip()
    return text if text.isprintable() and not text.startswith(("<", "{", "[")) else ""


def _statement_failure(error: _Error, queries: Sequence[Query] = ()) -> Exception:
    code = error.code or ""
    # sqld reports ARGS_INVALID both for an oversized parameter and for a missing one, so the
    # message and the parameters must tell them apart.
    if code == "ARGS_INVALID" and (
        "too big" in error.message or any(map(_has_oversized_parameter, queries))
    ):
        code = "SQLITE_TOOBIG"
    return statement_error(code, error.message)


def _has_oversized_parameter(query: Query) -> bool:
    values = query.params.values() if isinstance(query.params, Mapping) else query.params
    return any(
        len(each.encode() if isinstance(each, str) else each) > _MAX_PARAMETER_BYTES
        for each in values
        if isinstance(each, str | bytes | bytearray | memoryview)
    )


def _encode_statement(query: Query) -> dict[str, Any]:
    statement: dict[str, Any] = {"sql": query.sql, "want_rows": query.returns_rows}
    if isinstance(query.params, Mapping):
        statement["named_args"] = [
            {"name": name, "value": _encode(value)} for name, value in query.params.items()
        ]
    else:
        statement["args"] = [_encode(value) for value in query.params]
    return statement


def _encode(value: Any) -> dict[str, Any]:
    if value is None:
        return {"type": "null"}
    if isinstance(value, str):
        # Convert a subclass of str to a plain str, because msgspec cannot encode it.
        return {"type": "text", "value": str.__str__(value)}
    if isinstance(value, int):
        if not -MAX_INT64 - 1 <= value <= MAX_INT64:
            raise InvalidArgument("an integer beyond 64 bits cannot be stored")
        return {"type": "integer", "value": str(int(value))}
    if isinstance(value, bytes | bytearray | memoryview):
        return {"type": "blob", "base64": b64encode(bytes(value)).decode().rstrip("=")}
    if isinstance(value, float):
        if math.isnan(value):  # SQLite stores it as NULL
            return {"type": "null"}
        if math.isinf(value):
            raise InvalidArgument("libSQL's protocol cannot send an infinite number")
        return {"type": "float", "value": float(value)}
    raise InvalidArgument(f"a value of type {type(value).__name__} cannot be stored")


def _decode(value: _Value) -> Any:
    if value.type == "text":
        return value.value
    if value.type == "integer":
        return int(value.value)
    if value.type == "blob":
        return b64decode(value.base64 + "=" * (-len(value.base64) % 4))
    if value.type == "float":
        if value.value is None:  # sqld returns null for both infinities
            raise InvalidArgument(
                "libSQL's protocol cannot return an infinite number: cast it to TEXT"
            )
        return float(value.value)
    return None
