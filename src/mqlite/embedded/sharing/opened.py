"""An open queue, wherever it is: in this process, or in another one that owns the file."""

from __future__ import annotations

import atexit
import logging
import os
import random
import selectors
import socket
import threading
import time
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from mqlite.clock import Clock, SystemClock
from mqlite.embedded.background import BackgroundPublisher
from mqlite.embedded.core import Core, OpenOptions
from mqlite.embedded.sending import Sender
from mqlite.embedded.sharing import address
from mqlite.embedded.sharing.forking import no_fork, not_inherited
from mqlite.embedded.sharing.listening import LOOK_S, Announcement, refuse_other_kernel
from mqlite.errors import Closed, DatabaseLocked
from mqlite.interrupts import InterruptibleEvent, Log, undisturbed
from mqlite.model import MAX_MESSAGE_BYTES
from mqlite.stores import on_server
from mqlite.stores.sqlite import SqliteStore
from mqlite.stores.sqlite.location import SqliteLocation, parse_location
from mqlite.stores.store import Transactional

if TYPE_CHECKING:
    from mqlite.embedded.sharing.asynchronous import AsyncPeers
    from mqlite.embedded.sharing.peer import Neighbour, PeerClient
    from mqlite.stores.sqlite.beside import SqliteBeside

_FIND_S: Final = 60.0
"""For so long somebody who has the lock of a file may be silent: it is opening or closing it, which takes
long where the schema changes, or where the machine is busy."""
_ALONE_S: Final = 0.5
"""For so long one who does not share a file may be said to have it: it may have been killed."""
_ANSWER_S: Final = 5.0
_FIRST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 0.2
_AGAIN_S: Final = 1.0
_TELL_S: Final = 15.0
"""Who has waited so long for a file says so."""
_EXIT_S: Final = 5.0
_Selector: Final = getattr(selectors, "PollSelector", selectors.SelectSelector)
"""One that needs no file descriptor itself."""


def open_database(database: str | os.PathLike[str], options: OpenOptions) -> Opened:
    """See `mqlite.open`."""
    if not on_server(database) and (location := parse_location(database)).path is not None:
        refuse_other_kernel(location.path)
        if options.get("share", options.get("clock") is None):
            return Shared(database, location, location.path, options)
    return Opened(database, options)


class Opened:
    """What handles stand on."""

    neighbour: Neighbour | None = None
    """Who is asked where there is no core."""

    clock: Clock
    location: object

    def __init__(self, database: str | os.PathLike[str], options: OpenOptions) -> None:
        """Raises what `Core.open` does."""
        self._database = database
        self._options = options
        self._closed = False
        self._prepare()
        self._open()
        _all.add(self)

    def _prepare(self) -> None:
        """In each process, before it is opened there."""
        self._opening = threading.Lock()
        self._announcement: Announcement | None = None

    def _open(self) -> None:
        self.core = Core.open(self._database, self._options)
        self.clock, self.location = self.core.clock, self.core.store.location
        if (path := getattr(self.location, "path", None)) is not None:
            self._announcement = Announcement(path)
            self._announcement.keep_away()

    @cached_property
    def core(self) -> Core | None:
        """The queue, where it is in this process; None where another one is asked. Who finds it missing
        is in a forked child, and opens it again."""
        with self._opening:
            if "core" not in vars(self):
                if self._closed:
                    raise Closed
                undisturbed(self._open)
            return vars(self)["core"]  # type: ignore[no-any-return]

    def leave_to_parent(self) -> None:
        """In a forked child: what is open is the parent's. Of a queue in memory there is no other, and it
        goes on to refuse."""
        self._prepare()
        if not self._closed and getattr(self.location, "path", self) is not None:
            _left.append(vars(self).pop("core", None))

    @property
    def owner(self) -> address.Owner | None:
        """Who has the file, where that is another process and says so."""
        return None

    def own(self) -> Core:
        """The queue in this process. Raises DatabaseLocked where another one owns the file."""
        if self.core is None:
            self.refuse_inside()
            raise DatabaseLocked(
                f"only one process can do this, {self.neighbour and self.neighbour.peer}"
            )
        return self.core

    def transactional(self) -> tuple[Transactional, Sender]:
        """What transactions are made on, and joined. Raises Closed, InTransaction."""
        core = self.own()
        return core.store, core.sender

    def refuse_inside(self) -> None:
        """Raises InTransaction where the calling context has a transaction open beside the owner's."""

    def ask(self) -> PeerClient | None:
        """A client of the process that owns the file, where that was another one when it was opened."""
        if self.neighbour is None:
            return None
        from mqlite.embedded.sharing.peer import PeerClient

        return PeerClient(self.neighbour)

    def ask_async(self) -> AsyncPeers | None:
        """`ask` for async callers."""
        if self.neighbour is None:
            return None
        from mqlite.embedded.sharing.asynchronous import AsyncPeers

        return AsyncPeers(self.neighbour)

    def close(self) -> None:
        """See `Core.close`."""
        undisturbed(self._close)

    def _close(self) -> None:
        if (core := vars(self).get("core")) is not None:
            with suppress(Closed):
                core.store.admit()  # a close that is refused changes nothing
        self._stop_sharing()
        if (core := vars(self).get("core")) is not None:  # it may just have taken over
            core.close()
        self._closed = True

    def _stop_sharing(self) -> None:
        announcement, self._announcement = self._announcement, None
        if announcement is not None:
            announcement.withdraw()


class Shared(Opened):
    """A file that any number of processes have open. Whoever finds it free owns it, and answers the
    others; when it ends, one of them takes over. Once it is in this process it stays there."""

    def __init__(
        self,
        database: str | os.PathLike[str],
        location: SqliteLocation,
        path: Path,
        options: OpenOptions,
    ) -> None:
        """Raises what `Core.open` does, and DatabaseLocked where the owner does not answer."""
        self.clock = options.get("clock") or SystemClock()
        self.location = self._location = location
        self._path = path
        self._logger = options.get("logger") or logging.getLogger("mqlite")
        self._told = ""
        super().__init__(database, options)

    def _prepare(self) -> None:
        super()._prepare()
        self._closing = InterruptibleEvent()
        self._announced = InterruptibleEvent()
        self._beside: SqliteBeside | None = None
        self._thread: threading.Thread | None = None

    def _open(self) -> None:
        core, owner = self._find()
        self._database = self._path  # the program may go to another directory
        if core is None:
            with no_fork():
                from mqlite.embedded.sharing.peer import Neighbour
                from mqlite.stores.sqlite.beside import SqliteBeside

            self.neighbour = Neighbour(self._path, self.clock)
            synchronous = self._options.get("synchronous", "NORMAL")
            self._beside = SqliteBeside(
                self._location,
                self.clock,
                synchronous,
                self._logger,
                partial(address.knock, self._path),
            )
        self._wake, self._waker = map(not_inherited, socket.socketpair())
        self.core = core
        self._thread = threading.Thread(
            target=self._run, args=(owner,), name="mqlite-sharing", daemon=True
        )
        self._thread.start()
        if core is not None:
            self._announced.wait()

    @property
    def owner(self) -> address.Owner | None:
        return address.owner_of(self._path) if self.core is None else None

    def transactional(self) -> tuple[Transactional, Sender]:
        if self.core is not None or self._beside is None:
            return super().transactional()
        most = self._options.get("max_message_bytes", MAX_MESSAGE_BYTES)
        return self._beside, Sender(self.clock, most)

    def refuse_inside(self) -> None:
        if self._beside is not None:
            self._beside.refuse_inside()

    def _stop_sharing(self) -> None:
        if self._beside is not None:
            self._beside.close()
        self._end_thread()

    def _end_thread(self, seconds: float | None = None) -> None:
        self._closing.set()
        if self._thread is not None:  # else a forked child has not opened it
            with suppress(OSError):  # the thread has ended
                self._waker.shutdown(socket.SHUT_WR)
            self._thread.join(seconds)

    def at_exit(self) -> None:
        """The program ends without `close`: its peers still get the answers that they wait for."""
        if vars(self).get("core") is not None:
            self._end_thread(_EXIT_S)

    def _find(self) -> tuple[Core | None, socket.socket | None]:
        """Own the file; or else a connection to who does."""
        who, since, pause = None, time.monotonic(), _FIRST_PAUSE_S
        while True:
            try:
                with no_fork():
                    return Core.open(self._database, self._options), None
            except DatabaseLocked as locked:
                try:
                    return None, not_inherited(address.connect(self._path, _ANSWER_S))
                except OSError as silence:
                    if not locked.by_same_name:
                        raise locked from None
                    # Short programs may own it one after the other, each gone before it answers.
                    if (found := address.owner_of(self._path)) != who:
                        who, since = found, time.monotonic()
                    self._bear(who, silence, time.monotonic() - since)
            # Each try takes a millisecond from the one who is opening the file.
            self._closing.wait(pause * random.uniform(0.5, 1))
            pause = min(pause * 1.5, _LONGEST_PAUSE_S)

    def _bear(self, who: address.Owner | None, silence: OSError, seconds: float) -> None:
        """Raises DatabaseLocked where who has the file has been silent for too long."""
        problem = f"{self._path} is open in {who or 'a process'}, which does not answer"
        if seconds > (_ALONE_S if who and who.alone else _FIND_S) or self._closing.is_set():
            raise DatabaseLocked(f"{problem} ({silence})") from None
        if seconds > _TELL_S:
            self._warn(f"{problem}; waiting for it")

    def _warn(self, problem: str) -> None:
        if problem != self._told and not self._closing.is_set():
            self._told = problem
            Log(self._logger).warning("%s", problem)

    def _run(self, owner: socket.socket | None) -> None:
        """The thread: watches one owner after the other, until it is the owner itself."""
        with self._wake, self._waker:
            while owner is not None or not self._closing.is_set():
                try:
                    if owner is not None:
                        with owner as watched:
                            owner = None
                            self._wait_for(watched)
                    elif self.core is not None:
                        self._serve(self.core)
                    elif self._path.exists():
                        self.core, owner = self._find()
                    else:  # to make a new one is for who opens it
                        raise FileNotFoundError("the database file is gone")
                except Exception as error:  # the disk is full, mostly
                    self._warn(f"{self._path} is not shared with other processes now: {error}")
                    self._closing.wait(_AGAIN_S)
        super()._stop_sharing()
        self._announced.set()

    def _wait_for(self, sock: socket.socket, seconds: float | None = None) -> bool:
        """Whether the socket can be read before the time is over, and before this is closed."""
        with _Selector() as selector:
            for each in (sock, self._wake):
                selector.register(each, selectors.EVENT_READ)
            return bool(selector.select(seconds)) and not self._closing.is_set()

    def _serve(self, core: Core) -> None:
        """Answer peers until this is closed, or has to be announced anew. An event loop runs once there
        are any."""
        announcement = self._announcement = self._announcement or Announcement(self._path)
        try:
            with no_fork():
                listener, owner = announcement.listen()
        finally:
            self._announced.set()

        def goes_on() -> bool:
            # Beside a file that has taken the place of ours, the announcement is another owner's.
            return not self._closing.is_set() and (announcement.stands or _is_lost(core))

        with listener:
            while not self._wait_for(listener, LOOK_S):
                if not goes_on():
                    return
            with no_fork():
                from mqlite.embedded.sharing.serving import PeerServer
            PeerServer(core, owner, self._logger).serve(listener, self._wake, goes_on)


def _is_lost(core: Core) -> bool:
    assert isinstance(core.store, SqliteStore)
    core.store.presence.look()
    return bool(core.store.presence.lost)


_all: Final[WeakSet[Opened]] = WeakSet()
_left: Final[list[Core | None]] = []
"""What belongs to the parent. Kept for ever: its end is not for a child to see to."""


def _leave_to_parent() -> None:
    for opened in list(_all):
        opened.leave_to_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_to_parent)


@atexit.register
def _at_exit() -> None:
    for opened in list(_all):
        if isinstance(opened, Shared):
            opened.at_exit()
    BackgroundPublisher.finish_all()
