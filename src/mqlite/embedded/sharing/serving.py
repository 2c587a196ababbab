"""The owner's side: peers ask, and the queue in this process answers."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from mqlite import __version__
from mqlite.embedded.core import Core
from mqlite.embedded.receiving import Waits
from mqlite.embedded.sharing import frames
from mqlite.embedded.sharing.address import HALF, Owner
from mqlite.embedded.sharing.forking import no_fork, not_inherited
from mqlite.embedded.sharing.listening import LOOK_S
from mqlite.embedded.watching import watch_async
from mqlite.engine.receive import ClaimedMessages, receive_deferred
from mqlite.engine.send import SequenceNumbers
from mqlite.errors import Closed, DedupConflict, MqliteError, NotFound, Unavailable
from mqlite.executors import LastingExecutor
from mqlite.requests.asking import Request, WatchRequest
from mqlite.requests.receiving import Receive, ReceiveDeferred
from mqlite.requests.reports import Status
from mqlite.requests.sending import Send
from mqlite.stores.sqlite.store import SqliteStore
from mqlite.wire import answers
from mqlite.wire.coding import decode, encode
from mqlite.wire.contract import RPCS, Rpc

if sys.platform != "win32":
    import resource

_ROOM_S: Final = 0.05
_DRAIN_S: Final = 30.0
_BY_PATH: Final = {rpc.path.encode(): rpc for rpc in RPCS.values()}


class PeerServer:
    """Answers the peers of a file that this process owns, on an event loop of its own."""

    def __init__(self, core: Core, owner: Owner, logger: logging.Logger) -> None:
        self.core = core
        self.owner = owner
        self.logger = logger
        self._crowded = False
        self.started = time.monotonic()
        self.waits = Waits()
        self.ending = False
        self.connections: set[PeerConnection] = set()
        self.last_caller: PeerConnection | None = None
        store = core.store
        assert isinstance(store, SqliteStore)
        self.knocked = store.expect

    def serve(
        self, listener: socket.socket, wake: socket.socket, goes_on: Callable[[], bool]
    ) -> None:
        """Answer whoever connects for as long as it `goes_on`, which is asked now and then, and at once
        when `wake` can be read."""
        # Whatever loop the program prefers: this one can watch sockets everywhere, and survives forks.
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.get_loop().set_default_executor(LastingExecutor())
            try:
                runner.run(self._admit(listener, wake, goes_on))
            finally:
                listener.close()
                runner.run(self._drain())

    async def _admit(
        self, listener: socket.socket, wake: socket.socket, goes_on: Callable[[], bool]
    ) -> None:
        loop = asyncio.get_running_loop()
        while goes_on():
            if len(self.connections) >= _most_connections():
                await self._make_room()
                continue
            try:
                with no_fork():
                    sock = not_inherited(listener.accept()[0])
                await loop.connect_accepted_socket(lambda: PeerConnection(self), sock)
            except BlockingIOError:
                self._crowded = False
                await _readable(listener, wake)
            except OSError as error:  # too many open files, mostly
                self.logger.warning("no other process can be answered now: %s", error)
                await _readable(wake)

    async def _make_room(self) -> None:
        """The database needs file descriptors, too. So peers have half of them: then spare connections
        are closed, and who comes waits until somebody has been answered."""
        await asyncio.sleep(_ROOM_S)  # for the greeting of who has just come
        for connection in self.connections:
            connection.end_if_spare()
        busy = sum(not connection.done() for connection in self.connections)
        if busy >= _most_connections() and not self._crowded:
            self._crowded = True
            self.logger.warning(
                "other processes wait: %d of their calls are under way, and this process may open no "
                "more files than twice as many",
                busy,
            )

    async def _drain(self) -> None:
        """Take no more requests, finish what was begun, and send the peers away, to who owns the file
        next. Those who wait for messages wait on there."""
        self.ending = True
        self.waits.end()
        for end in (PeerConnection.end_if_idle, PeerConnection.abort):
            for connection in self.connections:
                end(connection)
            if self.connections:
                await asyncio.wait([each.gone for each in self.connections], timeout=_DRAIN_S)


async def _readable(*sockets: socket.socket) -> None:
    """Wait until one of them is, for `LOOK_S` at most."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    for sock in sockets:
        loop.add_reader(sock, ready.set)
    with suppress(TimeoutError):
        async with asyncio.timeout(LOOK_S):
            await ready.wait()
    for sock in sockets:
        loop.remove_reader(sock)


def _most_connections() -> int:
    limit = -1 if sys.platform == "win32" else resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if limit < 0 else limit // 2


class PeerConnection(asyncio.Protocol):
    """One of a peer's, which asks one thing at a time. What is asked most needs no task: the
    connection itself waits for its answer."""

    _transport: asyncio.Transport
    _rpc: Rpc

    def __init__(self, server: PeerServer) -> None:
        self.gone = asyncio.get_running_loop().create_future()
        self._server = server
        self._frames = frames.Frames(frames.MOST)
        self._greeting = b""
        self._asked: bool | None = None
        """Whether the peer waits for an answer; None for one who has never asked, but only watches."""
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._server.connections.add(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        self.gone.set_result(None)
        if self._task is not None:
            self._task.cancel()

    def data_received(self, data: bytes) -> None:
        if len(self._greeting) < HALF:
            data = self._greet(data)
        try:
            for content in self._frames.feed(data):
                self._take(content)
        except ValueError as error:
            self._server.logger.warning("a connection to the shared queue was ended: %s", error)
            self.abort()

    def _greet(self, data: bytes) -> bytes:
        """Whatever follows the greeting."""
        missing = HALF - len(self._greeting)
        self._greeting += data[:missing]
        if len(self._greeting) == HALF:
            owner = self._server.owner
            if not secrets.compare_digest(self._greeting, owner.greeting()):
                self.abort()
                return b""
            self._transport.write(owner.reply())
        return data[missing:]

    def _take(self, content: bytes) -> None:
        server = self._server
        if server.ending:
            return  # the peer has been told
        if not content:
            server.knocked()
            return
        self._asked = True
        path, _, body = content.partition(b" ")
        try:
            rpc = _BY_PATH.get(path)
            if rpc is None:
                raise NotFound(f"{answers.NO_SUCH_PATH}: {path.decode(errors='replace')}")
            request = decode(rpc.requests, body) if rpc.takes_fields else rpc.request()
            self._rpc = rpc
            # Who asks twice in a row has the owner to itself, as a rule.
            alone, server.last_caller = server.last_caller is self, self
            direct = rpc.settles or isinstance(request, Send)
            if not (direct and server.core.submit(request, self, alone)):
                self._task = asyncio.get_running_loop().create_task(self._perform(rpc, request))
        except Exception as problem:
            self.set_exception(problem)

    async def _perform(self, rpc: Rpc, request: Request[Any]) -> None:
        call = PeerCall(self._server)
        try:
            answer = encode(await call.perform(rpc, request))
        except Exception as problem:
            self.set_exception(problem)
        else:
            if self.done():
                call.undo()
            else:
                self._answer(frames.answer(200, answer))

    def done(self) -> bool:
        """Whether nobody waits for an answer any more."""
        return self._transport.is_closing()

    def set_result(self, result: Any, /) -> None:
        """What was asked is done."""
        self._answer(frames.answer(200, encode(self._rpc.told(result))))

    def set_exception(self, error: BaseException, /) -> None:
        """What was asked has failed."""
        moved = self._server.ending and isinstance(error, Closed)
        self._answer(b"" if moved else _refusal(error, self._server.logger))

    def _answer(self, answer: bytes) -> None:
        self._task, self._asked = None, False
        if answer:
            self._transport.write(answer)
        if self._server.ending:
            self.end_if_idle()

    def end_if_spare(self) -> None:
        """`end_if_idle`, for one that is kept to be used again, or is a silent stranger's."""
        if self._asked is False or len(self._greeting) < HALF:
            self.end_if_idle()

    def abort(self) -> None:
        """Close it, whatever is under way."""
        self._transport.abort()

    def end_if_idle(self) -> None:
        """Send the peer away, unless it waits for an answer: then that comes first."""
        if not (self._asked or self.done()):
            self._transport.write(frames.answer(frames.MOVED))
            self._transport.close()


class PeerCall:
    """A request of a peer's. What it claims has a lease that outlives this process."""

    def __init__(self, server: PeerServer) -> None:
        self._server = server
        self._core = server.core
        self._claimed: ClaimedMessages | None = None

    def undo(self) -> None:
        """Nobody gets the answer."""
        if self._claimed:
            self._core.receiving.give_back(self._claimed)

    async def perform(self, rpc: Rpc, request: Request[Any]) -> msgspec.Struct:
        """Do what it asks, and answer it as a broker would. Raises what the queue raises."""
        core = self._core
        match request:
            case Receive():
                return await self._receive(request)
            case ReceiveDeferred():
                asked = receive_deferred(request.queue, request.seq_numbers, remote=True)
                claimed = await core.store.run_async(asked, abandoned=core.receiving.give_back)
                self._claimed = claimed
                return answers.Undeferred(claimed, claimed.truncated)
            case WatchRequest():
                return rpc.told(await watch_async(core.store, request, self._server.waits))
            case Send(results=True):
                return await send_each(core, request)
            case Status():
                return answers.BrokerStatus(
                    **msgspec.structs.asdict(await core.do_async(request)),
                    version=__version__,
                    uptime_ms=int((time.monotonic() - self._server.started) * 1000),
                    auth=True,
                )
        return rpc.told(await core.do_async(request, rpc.work_ms or None))

    async def _receive(self, request: Receive) -> answers.Claimed:
        clock, waits = self._core.clock, self._server.waits
        began = clock.elapsed()
        claimed = await self._core.receiving.receive_async(request, waits, remote=True)
        if waits.ended and not claimed:
            raise Closed
        self._claimed = claimed
        return answers.Claimed(claimed, clock.elapsed() - began if claimed else 0)


async def send_each(core: Core, request: Send) -> answers.Sent:
    """The answer in which a dedup conflict concerns its message only, also a message alone."""
    try:
        sent: SequenceNumbers = await core.do_async(request)
    except DedupConflict as problem:
        sent = SequenceNumbers([0])
        sent.conflicts = {0: problem}
    slots = [answers.SlotResult(seq) for seq in sent]
    for index, conflict in sent.conflicts.items():
        error = answers.ErrorBody.of(conflict)
        slots[index] = answers.SlotResult(code=error.code, message=error.message)
    return answers.Sent([*sent], slots)


def _refusal(problem: BaseException, logger: logging.Logger) -> bytes:
    if not isinstance(problem, MqliteError):
        logger.error("a request of another process has failed", exc_info=problem)
        problem = MqliteError(f"the owner of the file has failed: {problem!r}")
    retry_after = problem.retry_after if isinstance(problem, Unavailable) else None
    return frames.answer(problem.status, encode(answers.ErrorBody.of(problem)), retry_after)
