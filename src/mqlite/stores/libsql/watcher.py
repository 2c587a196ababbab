"""Polls the server for what other processes have done, because libSQL has no notifications.

A poll reads the state itself, so it also makes up for a lost response, an outage or a process that
has died. Turso bills by rows read: while nothing is ready, a poll reads a few rows, whatever the
number of queues and messages.
"""

from __future__ import annotations

import json
import logging
import sqlite3
from collections.abc import Sequence
from time import monotonic
from typing import Final

from mqlite.engine.maintenance import due_times
from mqlite.engine.steps import (
    Row,
    Signal,
)
from mqlite.errors import MqliteError
from mqlite.runtime.interrupts import InterruptibleEvent, Log
from mqlite.runtime.threads import daemon
from mqlite.stores.deadlines import Deadlines
from mqlite.stores.libsql.clock import LibsqlClock
from mqlite.stores.libsql.failures import LOST, translated
from mqlite.stores.libsql.hrana import Query, Server, Stream
from mqlite.stores.libsql.name_cache import SELECT_VERSIONS, LibsqlNames
from mqlite.stores.libsql.signals import SignalReader
from mqlite.stores.waiters import Waiters

_SHORTEST_S: Final = 0.05
_LONGEST_S: Final = 0.5
_BACKOFF: Final = 0.25
"""While a caller waits, the pause between polls is this fraction of the time since the last
activity."""
_DEADLINES_S: Final = 1.0
"""How often deadlines and versions are read in a process that does more than send."""
_SENDER_S: Final = 10.0
"""The poll interval of a process that has only sent so far."""
_STOP_S: Final = 1.0

_READY: Final = "state = 'active' AND head = 1"
SELECT_READY: Final = f"""
    SELECT q.id FROM mqlite_queues AS q
     WHERE q.id IN (SELECT value FROM json_each(CASE WHEN EXISTS (
                SELECT 1 FROM mqlite_messages WHERE queue_id >= ? AND queue_id <= ? AND {_READY})
            THEN ? ELSE '[]' END))
       AND q.paused = 0
       AND (SELECT m.seq FROM mqlite_messages AS m WHERE m.queue_id = q.id AND {_READY}
             ORDER BY m.priority DESC, m.sort_at, m.seq LIMIT 1) IS NOT NULL
       AND coalesce((
            SELECT t.paused FROM mqlite_subscriptions AS s JOIN mqlite_topics AS t ON t.name = s.topic
             WHERE s.queue_id = q.id), 0) = 0
"""
"""Selects the awaited queues that have a message. The CASE avoids reading a row for each queue
while all of them are empty."""
SELECT_DEADLINES: Final = Query(f"SELECT {due_times.COLUMNS}")


class Watcher:
    """Wakes the callers that wait in this process, and keeps its deadlines, names and clock current."""

    def __init__(
        self,
        server: Server,
        clock: LibsqlClock,
        names: LibsqlNames,
        waiters: Waiters,
        deadlines: Deadlines,
        logger: logging.Logger | Log,
    ) -> None:
        self._server = server
        self._clock = clock
        self._names = names
        self._waiters = waiters
        self._deadlines = deadlines
        self._logger = logger
        self._signals = SignalReader()
        self._catalog: str | None = None
        self._awaited: set[int] = set()
        self._ready: set[int] = set()
        self._period_s = _SENDER_S
        self._polled = self._refreshed = self._last_activity = monotonic()
        self._failing = self._stopped = False
        self._poke = InterruptibleEvent()
        self._thread = daemon(self._run, "mqlite-watcher")

    def start(self) -> None:
        self._waiters.on_wait = self._on_wait
        self._thread.start()

    def attend(self) -> None:
        """Polls deadlines more often, because this process does more than send and needs timely
        maintenance."""
        if self._period_s != _DEADLINES_S:
            self._period_s = _DEADLINES_S
            self._poke.set()

    def stop(self) -> None:
        self._stopped = True
        self._poke.set()
        if self._thread.ident is not None:
            self._thread.join(_STOP_S)

    def _on_wait(self, channel: int) -> None:
        """Wakes the polling thread. Only a new channel resets the backoff, not a renewed long
        poll."""
        if channel not in self._awaited:
            self._last_activity = monotonic()
        self._poke.set()

    def _run(self) -> None:
        try:
            while True:
                self._poke.clear()
                if self._stopped:
                    return
                if (pause := self._next_poll() - monotonic()) > 0:
                    self._poke.wait(pause)
                else:
                    self._try_poll()
        finally:
            # the store may have closed during a slow poll, which left a connection open
            self._server.close()

    def _next_poll(self) -> float:
        if self._failing:
            return self._polled + _DEADLINES_S
        refresh = self._refreshed + self._period_s
        if not self._waiters.queues():
            return refresh
        pause = min(max((self._polled - self._last_activity) * _BACKOFF, _SHORTEST_S), _LONGEST_S)
        return min(self._polled + pause, refresh)

    def _try_poll(self) -> None:
        try:
            self._poll()
            self._failing = False
        except (sqlite3.Error, MqliteError, *LOST) as error:
            if not (self._failing or self._stopped):
                self._logger.warning(
                    "cannot poll the database; retrying: %s", translated(error) or error
                )
            self._failing = True
        self._polled = monotonic()

    def _poll(self) -> None:
        self._awaited = {*self._waiters.queues()}
        queues = sorted(id_ for id_ in self._awaited if id_ < Signal.FIRST)
        queries = [self._signals.query()]
        if queues:
            queries.append(Query(SELECT_READY, (queues[0], queues[-1], json.dumps(queues))))
        if monotonic() >= self._refreshed + self._period_s:
            queries += [SELECT_VERSIONS, SELECT_DEADLINES]
            *results, versions, earliest = self._clock.measure(self._server, monotonic(), queries)
            self._note_versions(*versions.rows()[0])
            for due in due_times.due_in(earliest.rows()[0], self._clock.now()):
                self._deadlines.note(due.kind, due.at)
            self._refreshed = monotonic()
        else:
            results = Stream(self._server).execute(queries, monotonic(), last=True)
        self._wake_signaled(results[0].rows())
        self._wake_receivers({id_ for (id_,) in results[1].rows()} if queues else set())

    def _note_versions(self, catalog: str, migration: int) -> None:
        self._names.at(catalog, migration)
        if catalog != self._catalog:  # an awaited queue may have been paused or deleted
            self._catalog = catalog
            self._waiters.wake()

    def _wake_signaled(self, rows: Sequence[Row]) -> None:
        signaled = self._signals.read(rows)
        for channel in self._waiters.queues():
            if channel >= Signal.FIRST and (signaled is None or channel in signaled):
                self._last_activity = monotonic()
                self._waiters.wake_all(channel)

    def _wake_receivers(self, ready: set[int]) -> None:
        if ready - self._ready:
            self._last_activity = monotonic()
        self._ready = ready
        for queue_id in ready:
            self._waiters.wake_one(queue_id)
