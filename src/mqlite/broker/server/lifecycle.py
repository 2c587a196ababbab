"""Starts and stops the broker's HTTP server, which is based on uvicorn.

`bind` opens the listening socket. `BrokerServer` serves requests on it, and lets the requests in
progress finish when it shuts down.
"""

from __future__ import annotations

import asyncio
import ipaddress
import itertools
import re
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from types import FrameType
from typing import Any, Final

import uvicorn

from mqlite.broker.app import LOGGER, Broker
from mqlite.broker.limits import Timeouts
from mqlite.broker.server.base_connection import BrokerConfig
from mqlite.errors import InvalidArgument
from mqlite.runtime import open_files

_FIRST_UNTESTED_UVICORN: Final = (0, 59)
"""The tuned connection builds on uvicorn's internals, which any release may change. Raise this
together with the bound in pyproject.toml's `dev` group, once `tests/broker` passes."""
_BACKLOG: Final = 2048
_ACCEPTS_PER_ITERATION: Final = 16
"""asyncio accepts as many connections at a time as its `backlog` says. A larger burst could use up
the open files before any request is refused."""
_WIND_DOWN_S: Final = 0.25
"""After a signal, the server waits this long for connections to close after their next response."""
_CHECK_INTERVAL_S: Final = 0.01
"""How often the server checks whether all connections have closed during that wait."""
_TICK_S: Final = 0.1
"""The interval of the main loop. On each pass (a *tick*), it checks whether to stop."""
_CONNECTION_UPDATE_ITERATIONS: Final = 4
"""The event loop needs this many iterations to register an accepted connection or to remove a
closed one."""


class BrokerServer(uvicorn.Server):
    """Serves a broker until a signal arrives, the database closes, or `stop` is called.

    The server then accepts no new requests, ends the long polls, and finishes the requests in
    progress. A second signal stops it immediately. Unlike uvicorn, it does not raise the signal
    again afterwards, because a requested stop is a successful exit.
    """

    config: BrokerConfig

    def __init__(
        self, broker: Broker, timeouts: Timeouts, on_ready: Callable[[], None] | None = None
    ) -> None:
        self.broker = broker
        self._timeouts = timeouts
        self._on_ready = on_ready
        self._deadline_task: asyncio.Task[None] | None = None
        """The task that checks the connections for timeouts."""
        self._signal: signal.Signals | None = None
        """The first signal that arrived, if any."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()
        super().__init__(_build_config(broker, timeouts))

    def run(self, sockets: list[socket.socket] | None = None) -> None:
        # Older versions of uvicorn would replace the event loop policy of the whole program.
        with asyncio.Runner(loop_factory=_new_event_loop) as runner:
            runner.run(self.serve(sockets))

    def stop(self) -> None:
        """Begin the shutdown now, without waiting for the next tick. Safe from any thread."""
        self.should_exit = True
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop has closed already
                self._loop.call_soon_threadsafe(self._stop.set)

    async def main_loop(self) -> None:
        """Like uvicorn's loop, except that `stop` can end the pause between two ticks."""
        self._loop = asyncio.get_running_loop()
        for tick in itertools.count():
            if await self.on_tick(tick):
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(_TICK_S):
                    await self._stop.wait()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets=sockets)
        for listener in sockets or ():
            listener.listen(_BACKLOG)  # The event loop has set it to `_ACCEPTS_PER_ITERATION`.
        self._deadline_task = asyncio.create_task(self._enforce_deadlines_periodically())
        LOGGER.info("broker started on %s", ", ".join(map(format_listener_address, sockets or ())))
        if self._on_ready is not None:
            self._on_ready()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        LOGGER.info("broker stopping: %s", self._stop_reason())
        if self._signal is not None:
            await self._wind_down_connections()
        self.broker.drain()  # Refuses new operations, and ends the long polls.
        try:
            await self._close_idle()
            # uvicorn's shutdown waits for the requests in progress. It always pauses for 100 ms, so
            # skip it when there are none.
            if self.server_state.connections or self.server_state.tasks:
                await super().shutdown(sockets=sockets)
        finally:
            if self._deadline_task is not None:
                self._deadline_task.cancel()
            # Abort the remaining connections, so that uvicorn does not report their canceled
            # requests to clients as application errors.
            self._abort_all()
            self.broker.log.flush()
        LOGGER.info("broker stopped")

    async def _close_idle(self) -> None:
        """Stop listening, and close the connections that have no request in progress."""
        for server in self.servers:
            server.close()
        for connection in list(self.server_state.connections):
            connection.shutdown()
        # Let the event loop bring `server_state.connections` up to date, which `shutdown` reads.
        for _ in range(_CONNECTION_UPDATE_ITERATIONS):
            await asyncio.sleep(0)

    async def _wind_down_connections(self) -> None:
        """Gives busy connections a moment to end with a `Connection: close` response.

        If the server closed a connection between two requests, the client might just be sending the
        next one, and would not know whether that request had run.
        """
        for server in self.servers:
            server.close()
        self.config.closing_connections = True
        for _ in range(round(_WIND_DOWN_S / _CHECK_INTERVAL_S)):
            if self.force_exit or not self.server_state.connections:
                return
            await asyncio.sleep(_CHECK_INTERVAL_S)

    def _stop_reason(self) -> str:
        if self._signal is not None:
            return self._signal.name
        return "the queue is closed" if self.broker.closed else "requested by the program"

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        # A signal handler must not log, because the interrupted code may be writing to the log.
        self._signal = self._signal or signal.Signals(sig)
        self.force_exit = self.should_exit  # True from the second signal on.
        self.should_exit = True

    async def on_tick(self, counter: int) -> bool:
        """Returns whether the server should stop."""
        return await super().on_tick(counter) or self.broker.closed

    async def _enforce_deadlines_periodically(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(self._timeouts.sweep)
            now = loop.time()
            if self.force_exit:
                self._abort_all()
            for connection in list(self.config.open_connections):
                connection.enforce_deadlines(now)

    def _abort_all(self) -> None:
        for connection in list(self.config.open_connections):
            connection.transport.abort()


def _new_event_loop() -> asyncio.AbstractEventLoop:
    if sys.platform == "win32":
        return asyncio.ProactorEventLoop()
    elif find_spec("uvloop"):
        import uvloop

        return uvloop.new_event_loop()
    else:
        return asyncio.SelectorEventLoop()


def _connection_options(broker: Broker, timeouts: Timeouts) -> dict[str, Any]:
    """Chooses the connection class. Imports only that one, because the other might not load."""
    version = tuple(map(int, re.findall(r"\d+", uvicorn.__version__)))
    if version < _FIRST_UNTESTED_UVICORN:
        from mqlite.broker.server.connection import HttpConnection

        return {"app": broker, "http": HttpConnection}
    from mqlite.broker.server import plain_connection

    LOGGER.warning(
        "uvicorn %s is newer than this mqlite, so requests take a slower path; for full speed, "
        "upgrade mqlite or install 'uvicorn<%d.%d'",
        uvicorn.__version__,
        *_FIRST_UNTESTED_UVICORN,
    )
    return {
        "app": plain_connection.serve_request,
        "http": plain_connection.PlainConnection,
        "h11_max_incomplete_event_size": plain_connection.MAX_PLAIN_HEADER_BYTES,
        "timeout_keep_alive": timeouts.idle,
        "access_log": False,
    }


def _build_config(broker: Broker, timeouts: Timeouts) -> BrokerConfig:
    config = BrokerConfig(
        **_connection_options(broker, timeouts),
        ws="none",
        lifespan="off",
        interface="asgi3",
        log_config=None,
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=timeouts.grace,  # type: ignore[arg-type]  # fractions too
        backlog=_ACCEPTS_PER_ITERATION,
    )
    config.broker = broker
    config.timeouts = timeouts
    config.open_connections = set()
    config.free_lasting_connections = open_files.max_lasting_connections()
    return config


def bind(addr: str) -> socket.socket:
    """Listens on `host:port`, `[v6]:port` or `:port` (every interface). Port 0 picks a free port.

    Raises InvalidArgument for a malformed address, and OSError with the address and the reason if
    it cannot be bound.
    """
    host, port = _parse_address(addr)
    try:
        if not host and socket.has_dualstack_ipv6():
            return socket.create_server(
                ("", port), family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True
            )
        family, target = _resolve(host, port)
        return socket.create_server(target, family=family, backlog=_BACKLOG)
    except OSError as error:
        reason = error.strerror or str(error)
        raise OSError(error.errno, f"cannot listen on {addr}: {reason}") from None


def _parse_address(addr: str) -> tuple[str, int]:
    host, separator, port = addr.rpartition(":")
    has_brackets = host.startswith("[") and host.endswith("]")
    is_bare_ipv6 = not has_brackets and ":" in host
    if has_brackets:
        host = host[1:-1]
    if (
        is_bare_ipv6
        or not separator
        or not (port.isascii() and port.isdigit())
        or int(port) > 65535
    ):
        raise InvalidArgument(f"addr must be host:port or :port, got {addr!r}")
    return host, int(port)


def _resolve(host: str, port: int) -> tuple[int, tuple[str, int]]:
    """Returns the family and the first address of a host name, preferring IPv4."""
    if not host:
        return socket.AF_INET, ("", port)
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except UnicodeError:  # Python refuses some names, such as `a..b`, before it looks them up.
        raise InvalidArgument(f"addr must have a valid host name, got {host!r}") from None
    addresses.sort(key=lambda info: info[0] != socket.AF_INET)
    family, _, _, _, target = addresses[0]
    return family, (str(target[0]), port)


def is_loopback(listener: socket.socket) -> bool:
    return ipaddress.ip_address(listener.getsockname()[0]).is_loopback


def format_listener_address(listener: socket.socket) -> str:
    host, port = listener.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def local_url_for_listener(listener: socket.socket) -> str:
    """Returns the URL at which a client on this machine reaches the listener."""
    host, port = listener.getsockname()[:2]
    address = ipaddress.ip_address(host)
    if address.is_unspecified:
        return f"http://127.0.0.1:{port}"
    return f"http://{format_listener_address(listener)}"
