"""Receivers in other processes hear of what has become ready: by notifications, and by a look at
the database, since nothing may depend on them."""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import blake2b
from time import monotonic
from typing import Final

import psycopg

from mqlite.engine.steps import SLOT_DUE, Due, Effect, Gone, HeldBack, Signal
from mqlite.runtime.interrupts import InterruptibleEvent, Log
from mqlite.runtime.threads import daemon
from mqlite.stores.postgres.clock import ASK_EVERY_S
from mqlite.stores.postgres.connections import Connection, is_direct
from mqlite.stores.postgres.runner import qualified
from mqlite.stores.waiters import Waiters

_SHORTEST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.02
"""After a notification, which is a commit that every listener hears. The pause doubles while there
is more to tell, so a lone message is announced at once and a stream of them rarely."""
_LOOK_S: Final = 1.0
_LOOK_DEAF_S: Final = 0.1
"""From one look at the queues where somebody waits to the next, without notifications."""
_PROBE_S: Final = 1.0
_AGAIN_S: Final = 1.0
_CONNECT_S: Final = 10.0
_AT_MOST: Final = 500
"""Ids in one notification, whose payload is limited to 8,000 bytes. The rest are found by the next
look."""

FOLLOW_UP: Final = "0"
"""No queue's id: the word for a commit that has left follow-ups."""
MAY_NOTIFY: Final = "current_setting('mqlite.notify', true) IS DISTINCT FROM 'off'"
"""A caller turns it off in a transaction that it will prepare: PostgreSQL refuses that after NOTIFY."""
NOTIFY: Final = f"SELECT pg_notify($1, $2) WHERE {MAY_NOTIFY}"
_STAY_CONNECTED: Final = """
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'idle_session_timeout'
"""
"""A listener is idle by nature. The setting exists from PostgreSQL 14 on."""
SELECT_READY: Final = """
    SELECT awaited, false FROM unnest($1::bigint[]) AS awaited WHERE EXISTS (
        SELECT 1 FROM mqlite_messages WHERE queue_id = awaited AND state = 'active' AND head = 1)
    UNION ALL
    SELECT awaited, true FROM unnest($1::bigint[]) AS awaited WHERE NOT EXISTS (
        SELECT 1 FROM mqlite_queues WHERE id = awaited AND deleted_at IS NULL)
    UNION ALL
    (SELECT 0, false FROM mqlite_follow_ups WHERE due_at = 0 LIMIT 1)
"""


def channel_of(schema: str) -> str:
    """Where those who use the tables of this schema listen."""
    return f"mqlite_{blake2b(schema.encode(), digest_size=8).hexdigest()}"


def has_follow_ups(effects: Sequence[Effect]) -> bool:
    """Whether an application's transaction with these effects has left work for after its commit."""
    return any(isinstance(effect, Due) and effect.kind == SLOT_DUE for effect in effects)


def payload_of(words: Iterable[str]) -> str:
    """What they are told; see `Wakeups`."""
    return ",".join(sorted(words, key=lambda word: (word != FOLLOW_UP, -len(word)))[:_AT_MOST])


class Wakeups:
    """Tells other processes, and listens to them, on two connections of its own. It starts to listen
    when somebody first waits, so a process that only sends is not woken by every notification.

    What is told is the id of a queue: one of its receivers is to look, or all of them for a
    negative one. A pooler that gives each transaction another session accepts LISTEN, and then
    nobody hears anything. So behind a pooler the listener first sends itself a notification.
    """

    def __init__(
        self,
        schema: str,
        connect: Callable[[float], Connection],
        set_clock: Callable[[Connection | None], None],
        waiters: Waiters,
        logger: logging.Logger | Log,
    ) -> None:
        self.on_follow_up: Callable[[], None] = lambda: None
        self._connect = connect
        self._set_clock = set_clock
        self._waiters = waiters
        self._awaited = InterruptibleEvent()
        waiters.elsewhere = self._tell_ready
        waiters.on_wait = lambda _: self._awaited.set()
        self._logger = logger
        self._select_ready = qualified(schema, SELECT_READY)
        self._channel = channel_of(schema)
        self._own = str(secrets.randbits(62) + 2**62)
        """Nobody's id: the word by which the listener knows its own process."""
        self._told_deaf = False
        self._woke_all = monotonic()
        self._words: set[str] = set()
        self._working: set[Callable[[Connection], None]] = set()
        """Which of `_speak` and `_listen` have succeeded on their present connection."""
        self.failing: set[Callable[[Connection], None]] = set()
        """Which of them cannot connect."""
        self._something = InterruptibleEvent()
        self._stopped = threading.Event()
        self._threads = [
            daemon(partial(self._keep, self._speak), "mqlite-wakeups"),
            daemon(self._listen_once_awaited, "mqlite-wakeups"),
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._something.set()
        self._awaited.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join(_LOOK_S)

    def tell(self, effects: Sequence[Effect]) -> None:
        """Something is committed that concerns whoever waits, here or elsewhere."""
        for effect in effects:
            if isinstance(effect, HeldBack | Gone):
                self._say(str(-effect.queue_id))
            elif isinstance(effect, Signal):
                self._say(str(-effect.channel))

    def _tell_ready(self, queue_id: int) -> None:
        self._say(str(queue_id))

    def _say(self, word: str) -> None:
        self._words.add(word)
        if not self._something.is_set():
            self._something.set()

    def _listen_once_awaited(self) -> None:
        while not self._awaited.wait(ASK_EVERY_S):
            self._set_clock(None)
        if not self._stopped.is_set():
            self._keep(self._listen)

    def _keep(self, work: Callable[[Connection], None]) -> None:
        """Run `work` until it returns, on a new connection whenever one is lost. A connection that
        had worked is replaced at once and silently: idle timeouts end such connections routinely."""
        logged = False
        while True:
            self._working.discard(work)
            try:
                with self._connect(_CONNECT_S) as connection:
                    self.failing.discard(work)
                    work(connection)
                    return
            except psycopg.Error as error:
                if work in self._working:
                    logged = False
                    continue
                if not logged:
                    cause = str(error).partition("\n")[0]
                    self._logger.warning("no connection for wake-ups; retrying: %s", cause)
                logged = True
                self.failing.add(work)
                if self._stopped.wait(_AGAIN_S):
                    return

    def _speak(self, connection: Connection) -> None:
        """Send what has gathered, and what is left at the end: the process may exit right after
        its last send."""
        pause = _SHORTEST_PAUSE_S
        while True:
            self._something.clear()
            if last := self._stopped.is_set():
                self._words.add(self._own)  # ends the listener's wait
            if words := self._words.copy():
                self._words -= words
                try:
                    connection.execute(NOTIFY, (self._channel, payload_of(words)))
                except psycopg.Error:
                    self._words |= words
                    raise
                time.sleep(0 if last else pause)
                pause = min(2 * pause, _LONGEST_PAUSE_S) if self._words else _SHORTEST_PAUSE_S
            if last:
                return
            self._working.add(self._speak)
            self._something.wait()

    def _listen(self, connection: Connection) -> None:
        connection.execute(f"LISTEN {self._channel}")
        hears = is_direct(connection) or self._probe(connection)
        if hears:
            connection.execute(_STAY_CONNECTED)
        else:
            self._go_deaf(connection)
        asked = monotonic()
        self._woke_all = asked - _LOOK_S  # a signal may have come before the LISTEN
        while not self._stopped.is_set():
            self._look(connection)
            self._working.add(self._listen)
            if hears:
                looked = monotonic()
                while (left := looked + _LOOK_S - monotonic()) > 0 and not self._stopped.is_set():
                    self._hear(connection, left)
            else:
                self._stopped.wait(_LOOK_DEAF_S)
            if monotonic() - asked >= ASK_EVERY_S:
                asked = monotonic()
                self._set_clock(connection)

    def _probe(self, connection: Connection) -> bool:
        """Whether a notification arrives. It is sent on a new connection: the speaker's may be dead."""
        with self._connect(_CONNECT_S) as sender:
            sender.execute(NOTIFY, (self._channel, self._own))
        hears, until = False, monotonic() + _PROBE_S
        while not hears and (left := until - monotonic()) > 0 and not self._stopped.is_set():
            hears = self._hear(connection, left)
        return hears

    def _hear(self, connection: Connection, timeout: float) -> bool:
        """Wake who is told of within so many seconds; whether a word of this process was heard."""
        for heard in connection.notifies(timeout=timeout, stop_after=1):
            words = set(heard.payload.split(","))
            if FOLLOW_UP in words:
                self.on_follow_up()
            for id_ in self._waiters.queues():
                if (everybody := f"-{id_}" in words) or str(id_) in words:
                    self._wake(id_, everybody=everybody)
            if self._own in words:
                return True
        return False

    def _go_deaf(self, connection: Connection) -> None:
        connection.execute("UNLISTEN *")  # or whoever has the session next hears it all
        if not self._told_deaf and not self._stopped.is_set():
            self._told_deaf = True
            self._logger.warning(
                "the database's notifications do not arrive, as through a pooler in transaction "
                "mode: polling every 100 ms while receivers wait"
            )

    def _look(self, connection: Connection) -> None:
        """Make up for lost notifications: wake a receiver of each queue that has a message. And wake all
        who wait for a `Signal` or on a deleted queue; only once a second, as each then asks itself."""
        if waiting := self._waiters.queues():
            rested = monotonic() - self._woke_all >= _LOOK_S
            for id_, no_queue in connection.execute(self._select_ready, (waiting,)).fetchall():
                if not id_:
                    self.on_follow_up()
                elif rested or not no_queue:
                    self._wake(id_, everybody=no_queue)
            if rested:
                self._woke_all = monotonic()

    def _wake(self, queue_id: int, *, everybody: bool) -> None:
        if everybody:
            self._waiters.wake_all(queue_id)
        else:
            self._waiters.look(queue_id)
