"""The ways to put a queue on the network.

`tokens` never has a default: it is a list of the bearer tokens of administrators, or "off".
Access keys are let in beside them. The options:

- `monitor_tokens`: of callers that may observe, and nothing else.
- `cors`: the origin whose pages may call, `*` for every one; none by default.
- `allowed_hosts`: with tokens "off", the names that the broker may be asked for by, beside
  addresses and `localhost`; `*` for every one, where something before it looks at them.
- `limits`: what is admitted at once, see `Limits`.
- `ui`: serve the console at `/ui`, which it does by default.
- `metrics`: serve `/metrics` to monitors and administrators; with tokens "off" it must be
  "anonymous", which serves it to every caller.
- `retain_completed`: for how long subscribers that are made over `/v1` from now on keep finished
  deliveries, a week by default.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING, Protocol, TypedDict, Unpack

from mqlite.broker.app import Broker
from mqlite.broker.auth import Tokens
from mqlite.broker.limits import Limits, Timeouts
from mqlite.broker.monitoring import MetricsSetting
from mqlite.errors import InvalidArgument
from mqlite.requests.checks import check_known
from mqlite.runtime.links import install_hint
from mqlite.runtime.threads import daemon
from mqlite.types.times import Duration

if TYPE_CHECKING:
    from mqlite.broker.server.lifecycle import BrokerServer
    from mqlite.embedded.core import Core


class BrokerOptions(TypedDict, total=False):
    """Options of `asgi`, `serve` and `serving`; described above."""

    monitor_tokens: Sequence[str]
    cors: str | None
    allowed_hosts: Sequence[str]
    limits: Limits | None
    metrics: MetricsSetting
    ui: bool
    retain_completed: Duration


class ServeOptions(BrokerOptions, total=False):
    """Options of `serve` and `serving`."""

    insecure_allow_remote: bool
    timeouts: Timeouts | None


class Open(Protocol):
    """An open in-process queue, sync or async."""

    @property
    def core(self) -> Core: ...


def asgi(mq: Open, *, tokens: Tokens, **options: Unpack[BrokerOptions]) -> Broker:
    """An ASGI application that can be mounted under any prefix; needs no lifespan.

    Raises InvalidArgument for invalid tokens, metrics without authentication, or an unknown option.
    """
    check_known(options, BrokerOptions, "option")
    if not hasattr(mq, "core"):
        raise InvalidArgument(
            f"mq must be a queue of mqlite.open or mqlite.open_async, got {type(mq).__name__}"
        )
    return Broker(mq.core, tokens, current=lambda: mq.core, **options)


def serve(
    mq: Open,
    addr: str,
    *,
    tokens: Tokens,
    insecure_allow_remote: bool = False,
    timeouts: Timeouts | None = None,
    ready: Callable[[str], None] | None = None,
    **options: Unpack[BrokerOptions],
) -> None:
    """Serve on `addr` until SIGTERM or SIGINT, or until the queue is closed; then finish
    what was admitted and return. The queue stays open.

    `ready` is called with the URL once connections are accepted. Raises InvalidArgument,
    also for tokens "off" on an address that others can reach unless
    `insecure_allow_remote`; OSError when the address cannot be taken.
    """
    check_known(options, ServeOptions, "option")
    broker = asgi(mq, tokens=tokens, **options)
    with _listening(broker, addr, insecure_allow_remote) as (listener, url):
        server = _server(broker, timeouts, (lambda: ready(url)) if ready else None)
        server.run(sockets=[listener])


@contextmanager
def serving(
    mq: Open,
    addr: str = "127.0.0.1:0",
    *,
    tokens: Tokens,
    insecure_allow_remote: bool = False,
    timeouts: Timeouts | None = None,
    **options: Unpack[BrokerOptions],
) -> Iterator[str]:
    """`serve` in a thread of its own, for the duration of a `with` block; yields the URL.

    Raises as `serve`.
    """
    check_known(options, ServeOptions, "option")
    broker = asgi(mq, tokens=tokens, **options)
    with _listening(broker, addr, insecure_allow_remote) as (listener, url):
        ready = threading.Event()
        server = _server(broker, timeouts, ready.set)
        failure: list[BaseException] = []

        def run() -> None:
            try:
                server.run(sockets=[listener])
            except BaseException as problem:
                failure.append(problem)
            finally:
                ready.set()

        thread = daemon(run, "mqlite-broker")
        thread.start()
        ready.wait()
        try:
            if not failure:
                yield url
        finally:
            server.stop()
            thread.join()
        if failure:
            raise failure[0]


@contextmanager
def _listening(
    broker: Broker, addr: str, allow_remote: bool
) -> Iterator[tuple[socket.socket, str]]:
    _require_extra()
    from mqlite.broker.server.lifecycle import bind, is_loopback, url_of

    with bind(addr) as listener:
        if not (broker.auth.on or allow_remote or is_loopback(listener)):
            raise InvalidArgument(
                f"refusing to serve on {addr} without authentication: other machines can reach it; "
                "pass tokens, or insecure_allow_remote=True"
            )
        yield listener, url_of(listener)


def _server(
    broker: Broker, timeouts: Timeouts | None, ready: Callable[[], None] | None
) -> BrokerServer:
    from mqlite.broker.server.lifecycle import BrokerServer

    return BrokerServer(broker, timeouts or Timeouts(), ready)


def _require_extra() -> None:
    """`asgi` works without the server's package; what serves says what it misses."""
    if find_spec("uvicorn") is None:
        raise ImportError(f"serving needs the broker extra: {install_hint('broker')}")
