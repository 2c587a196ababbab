"""Wakes receivers in other processes by notifications, and polls in case one is lost.

The same poll finds out when timed work is due, so an idle process runs one statement a second.
`channels.py` describes the *words* that a notification carries.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

import psycopg

from mqlite.engine.maintenance import due_times
from mqlite.engine.steps import SLOT_DUE, Due, Effect, Gone, HeldBack, Signal
from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import InterruptibleEvent, Log
from mqlite.runtime.threads import daemon
from mqlite.stores.deadlines import Deadlines
from mqlite.stores.postgres.clock import SYNC_EVERY_S, DatabaseClock
from mqlite.stores.postgres.connections import Connection, is_direct
from mqlite.stores.postgres.name_cache import SharedNames
from mqlite.stores.postgres.notifications.channels import (
    FOLLOW_UP,
    NOTIFY,
    channel_for,
    common_channel,
    notifications,
)
from mqlite.stores.postgres.runner import qualified
from mqlite.stores.waiters import Waiters

_SHORTEST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.02
"""The pause after sending a notification, which costs a commit and reaches every listener. It
doubles under load, so a single message is announced immediately and a stream of them in batches."""
_POLL_S: Final = 1.0
_FALLBACK_POLL_S: Final = 0.1
"""The poll interval for queues with waiters, if notifications do not arrive."""
_PROBE_S: Final = 1.0
_RETRY_S: Final = 1.0
_CONNECT_S: Final = 10.0

_STAY_CONNECTED: Final = """
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'idle_session_timeout'
"""
"""Keeps the server from closing the idle listener. The setting exists since PostgreSQL 14."""
POLL_QUEUES: Final = """
    SELECT ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE EXISTS (
                SELECT 1 FROM mqlite_messages WHERE queue_id = awaited AND state = 'active' AND head = 1)),
           EXISTS (SELECT 1 FROM mqlite_follow_ups WHERE due_at = 0)
"""
POLL_ALL: Final = f"""{POLL_QUEUES},
           ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE NOT EXISTS (
                SELECT 1 FROM mqlite_queues WHERE id = awaited AND deleted_at IS NULL)),
           (SELECT version FROM mqlite_catalogue), {due_times.COLUMNS}
"""


def has_follow_ups(effects: Sequence[Effect]) -> bool:
    """Whether an application's transaction with these effects has left work for after its commit."""
    return any(isinstance(effect, Due) and effect.kind == SLOT_DUE for effect in effects)


class Wakeups:
    """Sends and receives wake-ups, with one thread for each direction.

    The sending thread uses pooled connections from `borrow`. The receiving thread polls on those
    too, until a caller first waits. From then on it listens and polls on its own connection.

    A pooler that gives each transaction a different session accepts LISTEN, but delivers no
    notifications. So behind a pooler, the listener first tests this by notifying itself.
    """

    def __init__(
        self,
        schema: str,
        connect: Callable[[float], Connection],
        borrow: Callable[[Callable[[Connection], object]], object],
        clock: DatabaseClock,
        names: SharedNames,
        deadlines: Deadlines,
        waiters: Waiters,
        logger: logging.Logger | Log,
    ) -> None:
        self.polls = True
        """Whether to poll while no caller has waited."""
        self.failing: set[str] = set()
        """The threads that currently cannot reach the server."""
        self._connect = connect
        self._borrow = borrow
        self._clock = clock
        self._names = names
        self._deadlines = deadlines
        self._waiters = waiters
        self._awaited = InterruptibleEvent()
        waiters.notify_others = lambda queue_id: self._enqueue(str(queue_id))
        waiters.on_wait = self._on_wait
        self._logger = logger
        self._schema = schema
        self._common = common_channel(schema)
        self._own = f"{self._common}_own_{secrets.token_hex(8)}"
        """The channel on which this process interrupts its listener's wait."""
        self._wanted: set[str] = set()
        self._interrupt = self._polling_only = self._listened = False
        self._polled_all = self._clock_set = monotonic()
        self._words: set[str] = set()
        self._pending = InterruptibleEvent()
        self._stopped = threading.Event()
        self._threads = [daemon(work, "mqlite-wakeups") for work in (self._send_loop, self._watch)]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._interrupt = self._awaited.is_set()
        self._stopped.set()
        self._pending.set()
        self._awaited.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join(_POLL_S)

    def on_commit(self, effects: Sequence[Effect]) -> None:
        """Notifies other processes of the committed effects that must wake all waiters."""
        for effect in effects:
            if isinstance(effect, HeldBack | Gone):
                self._enqueue(str(-effect.queue_id))
            elif isinstance(effect, Signal):
                self._enqueue(str(-effect.channel))

    def _enqueue(self, word: str) -> None:
        self._words.add(word)
        if not self._pending.is_set():
            self._pending.set()

    def _on_wait(self, id_: int) -> None:
        """Subscribes to a new waiter's channel, interrupting the listener so that it can LISTEN."""
        if (channel := channel_for(self._common, id_)) not in self._wanted:
            self._wanted.add(channel)
            self._interrupt = self._awaited.is_set() and not self._polling_only
            self._pending.set()
            self._awaited.set()

    def _send_loop(self) -> None:
        """Sends the pending wake-ups in batches. It sends once more after `stop`, because the
        process may exit right after its last send."""
        pause, failures = _SHORTEST_PAUSE_S, 0
        while True:
            self._pending.clear()
            last = self._stopped.is_set()
            if self._words or self._interrupt:
                try:
                    self._borrow(self._notify)
                except (psycopg.Error, Unavailable) as error:
                    # The first failure is routine: an idle timeout may have ended the connection.
                    if (failures := failures + 1) == 1 or self._pause_after(error, "speaker"):
                        continue
                    return
                failures = 0
                self.failing.discard("speaker")
                time.sleep(0 if last else pause)
                pause = min(2 * pause, _LONGEST_PAUSE_S) if self._words else _SHORTEST_PAUSE_S
            if last:
                return
            self._pending.wait()

    def _notify(self, connection: Connection) -> None:
        words, own = self._words.copy(), [self._own] * self._interrupt
        self._words -= words
        if own:
            self._interrupt = False
        try:
            connection.execute(NOTIFY, notifications(self._common, words, *own))
        except BaseException:
            self._words |= words
            raise

    def _pause_after(self, error: Exception, thread: str) -> bool:
        """Logs the first failure and pauses. Returns whether to retry."""
        if not self.failing:
            cause = str(error).partition("\n")[0]
            self._logger.warning("no connection for wake-ups; retrying: %s", cause)
        self.failing.add(thread)
        return not self._stopped.wait(_RETRY_S)

    def _watch(self) -> None:
        """The receiving thread: polls until a caller first waits, and listens from then on."""
        while not self._awaited.wait(_POLL_S):
            if self.polls or monotonic() - self._clock_set >= SYNC_EVERY_S:
                with suppress(
                    psycopg.Error, Unavailable
                ):  # the callers' operations report an outage
                    self._borrow(self._poll)
        while not self._stopped.is_set():
            self._listened = False
            try:
                with self._connect(_CONNECT_S) as connection:
                    self.failing.discard("listener")
                    self._listen(connection)
            except psycopg.Error as error:
                # a working listener may have hit an idle timeout, which is routine
                if not self._listened:
                    self._pause_after(error, "listener")

    def _listen(self, connection: Connection) -> None:
        connection.execute(f"LISTEN {self._common}; LISTEN {self._own}", prepare=False)
        receives = is_direct(connection) or self._probe(connection)
        if receives:
            connection.execute(_STAY_CONNECTED)
        else:
            self._fall_back_to_polling(connection)
        self._polling_only, listening = not receives, {self._common}
        self._polled_all = float("-inf")  # a signal may have come before the LISTEN
        while not self._stopped.is_set():
            if receives and (new := self._wanted - listening):
                connection.execute("; ".join(f"LISTEN {name}" for name in new), prepare=False)
                listening |= new
                self._polled_all = float("-inf")
            self._poll(connection)
            self._listened = True
            if receives:
                self._receive_until(connection, monotonic() + _POLL_S)
            else:
                self._stopped.wait(_FALLBACK_POLL_S)

    def _probe(self, connection: Connection) -> bool:
        """Whether a test notification arrives. It uses a new connection, as a pooled one may be
        dead."""
        with self._connect(_CONNECT_S) as sender:
            sender.execute(NOTIFY, notifications(self._common, (), self._own))
        return self._receive_until(connection, monotonic() + _PROBE_S)

    def _receive_until(self, connection: Connection, until: float) -> bool:
        """Wakes the waiters that incoming notifications name. Returns True as soon as this process
        has notified itself, or False at the deadline."""
        while (left := until - monotonic()) > 0 and not self._stopped.is_set():
            notifications_received = [*connection.notifies(timeout=left, stop_after=1)]
            words = {word for each in notifications_received for word in each.payload.split(",")}
            if FOLLOW_UP in words:
                self._deadlines.note(SLOT_DUE, self._clock.now())
            for id_ in self._waiters.queues():
                if f"-{id_}" in words:
                    self._waiters.wake_all(id_)
                elif str(id_) in words:
                    self._waiters.wake_one(id_)
            if any(each.channel == self._own for each in notifications_received):
                return True
        return False

    def _fall_back_to_polling(self, connection: Connection) -> None:
        connection.execute("UNLISTEN *")  # or the session's next client would get the notifications
        if not self._polling_only and not self._stopped.is_set():
            self._logger.warning(
                "the database's notifications do not arrive, as through a pooler in transaction "
                "mode: polling every 100 ms while receivers wait"
            )

    def _poll(self, connection: Connection) -> None:
        """Makes up for lost notifications by waking a receiver of each queue that has a message.

        Once a second it also wakes all waiters of signals and deleted queues, and reads the
        catalog's version and the due times.
        """
        waiting = self._waiters.queues()
        everything = monotonic() - self._polled_all >= _POLL_S
        if not (waiting or everything):
            return
        sql = qualified(self._schema, POLL_ALL if everything else POLL_QUEUES)
        [(ready, follow_ups, *rest)] = connection.execute(sql, (waiting,)).fetchall()
        for id_ in ready:
            self._waiters.wake_one(id_)
        if follow_ups:
            self._deadlines.note(SLOT_DUE, self._clock.now())
        if not everything:
            return
        self._polled_all = monotonic()
        others, version, *times = rest
        self._names.at(version)
        for id_ in others:
            self._waiters.wake_all(id_)
        for due in due_times.due_in(times, self._clock.now()):
            self._deadlines.note(due.kind, due.at)
        if monotonic() - self._clock_set >= SYNC_EVERY_S:
            self._clock_set = monotonic()
            self._clock.measure(connection)
