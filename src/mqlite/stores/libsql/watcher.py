"""Polls the server for what other processes have done, because libSQL has no notifications.

A poll reads the current state of the queues, so it also finds messages whose wake-up was lost
through an outage or a crash. Turso bills by rows read. So while nothing is ready, a poll reads only
a few rows, however many queues and messages there are.

Threads and tasks wait on numbered *channels*. A channel below `WakeWaiters.FIRST` is a queue's id. Any
other channel stands for a *signal*, such as the end of a job.

At a longer interval, a poll also does a *refresh*: it reads the server's time, the version of the
cached queues and topics, and the deadlines of maintenance work.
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
    WakeWaiters,
)
from mqlite.errors import MqliteError
from mqlite.runtime.interrupts import InterruptibleEvent, InterruptSafeLogger
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.deadlines import MaintenanceDueTimes
from mqlite.stores.libsql.clock import LibsqlClock
from mqlite.stores.libsql.failures import TRANSACTION_LOST_ERRORS, translate_error
from mqlite.stores.libsql.hrana import HranaClient, Query, Stream
from mqlite.stores.libsql.name_cache import SELECT_VERSIONS, LibsqlCatalogCache
from mqlite.stores.libsql.signals import SignalReader
from mqlite.stores.waiters import Waiters

_MIN_PAUSE_S: Final = 0.05
_MAX_PAUSE_S: Final = 0.5
_PAUSE_FRACTION: Final = 0.25
"""While anyone waits, the pause between polls is this fraction of the time since the last activity,
so polls slow down as the database stays idle. Activity is a new awaited channel, an awaited signal,
or a queue that has become ready."""
_REFRESH_S: Final = 1.0
"""The refresh interval of a process that does more than send. It is also the pause after a failed
poll."""
_SENDER_REFRESH_S: Final = 10.0
"""The refresh interval of a process that has only sent so far."""
_STOP_TIMEOUT_S: Final = 1.0

_IS_CLAIMABLE: Final = "state = 'active' AND head = 1"
"""The condition for a message that a receiver can take. `head = 1` excludes messages that wait
behind an earlier one of their FIFO group."""
SELECT_READY_QUEUES: Final = f"""
    SELECT q.id FROM mqlite_queues AS q
     WHERE q.id IN (SELECT value FROM json_each(CASE WHEN EXISTS (
                SELECT 1 FROM mqlite_messages WHERE queue_id >= ? AND queue_id <= ? AND {_IS_CLAIMABLE})
            THEN ? ELSE '[]' END))
       AND q.paused = 0
       AND (SELECT m.seq FROM mqlite_messages AS m WHERE m.queue_id = q.id AND {_IS_CLAIMABLE}
             ORDER BY m.priority DESC, m.sort_at, m.seq LIMIT 1) IS NOT NULL
       AND coalesce((
            SELECT t.paused FROM mqlite_subscriptions AS s JOIN mqlite_topics AS t ON t.name = s.topic
             WHERE s.queue_id = q.id), 0) = 0
"""
"""Selects the awaited queues that have a claimable message, and are not paused.

The parameters are the lowest id, the highest id, and all ids as JSON. The CASE first tests the
whole range of ids for a claimable message. If there is none, it yields no ids, and no queue is read.
"""
SELECT_DEADLINES: Final = Query(f"SELECT {due_times.NEXT_DUE_COLUMNS}")


class Watcher:
    """Wakes the threads and tasks that wait in this process. It also keeps the store's deadlines,
    its clock, and its cache of queues and topics up to date."""

    def __init__(
        self,
        server: HranaClient,
        clock: LibsqlClock,
        names: LibsqlCatalogCache,
        waiters: Waiters,
        deadlines: MaintenanceDueTimes,
        logger: logging.Logger | InterruptSafeLogger,
    ) -> None:
        self._server = server
        self._clock = clock
        self._names = names
        self._waiters = waiters
        self._deadlines = deadlines
        self._logger = logger
        self._signals = SignalReader()
        self._catalog_version: str | None = None
        self._awaited: set[int] = set()
        """The channels that had waiters at the last poll."""
        self._ready_queues: set[int] = set()
        """The awaited queues that had a message at the last poll."""
        self._refresh_every_s = _SENDER_REFRESH_S
        # The monotonic times of the last poll, the last refresh, and the last activity.
        self._polled_at = self._refreshed_at = self._last_activity = monotonic()
        # `_failing` means that the last poll has failed. Only the first failure in a row is logged.
        self._failing = self._stopped = False
        self._wakeup = InterruptibleEvent()
        self._thread = new_daemon_thread(self._run, "mqlite-watcher")

    def start(self) -> None:
        self._waiters.on_wait = self._on_wait
        self._thread.start()

    def use_short_refresh_interval(self) -> None:
        """Switches to the short refresh interval, because this process does more than send, and
        needs timely maintenance."""
        if self._refresh_every_s != _REFRESH_S:
            self._refresh_every_s = _REFRESH_S
            self._wakeup.set()

    def stop(self) -> None:
        self._stopped = True
        self._wakeup.set()
        if self._thread.ident is not None:
            self._thread.join(_STOP_TIMEOUT_S)

    def _on_wait(self, channel: int) -> None:
        """Wakes the polling thread when a caller begins to wait. Only a new channel counts as
        activity; a caller that resumes its wait does not."""
        if channel not in self._awaited:
            self._last_activity = monotonic()
        self._wakeup.set()

    def _run(self) -> None:
        try:
            while True:
                self._wakeup.clear()
                if self._stopped:
                    return
                if (pause := self._next_poll_at() - monotonic()) > 0:
                    self._wakeup.wait(pause)
                else:
                    self._try_poll()
        finally:
            # If the store has closed during a slow poll, it could not close that poll's connection.
            self._server.close()

    def _next_poll_at(self) -> float:
        if self._failing:
            return self._polled_at + _REFRESH_S
        refresh_at = self._refreshed_at + self._refresh_every_s
        if not self._waiters.active_channels():
            return refresh_at
        pause = min(
            max((self._polled_at - self._last_activity) * _PAUSE_FRACTION, _MIN_PAUSE_S),
            _MAX_PAUSE_S,
        )
        return min(self._polled_at + pause, refresh_at)

    def _try_poll(self) -> None:
        try:
            self._poll()
            self._failing = False
        except (sqlite3.Error, MqliteError, *TRANSACTION_LOST_ERRORS) as error:
            if not (self._failing or self._stopped):
                self._logger.warning(
                    "cannot poll the database; retrying: %s", translate_error(error) or error
                )
            self._failing = True
        self._polled_at = monotonic()

    def _poll(self) -> None:
        """Reads new signals and ready queues in one request, refreshes if that is due, and wakes
        the waiters."""
        # `Waiters.active_channels` returns all awaited channels, including those of signals.
        self._awaited = {*self._waiters.active_channels()}
        queues = sorted(id_ for id_ in self._awaited if id_ < WakeWaiters.FIRST)
        queries = [self._signals.query()]
        if queues:
            queries.append(Query(SELECT_READY_QUEUES, (queues[0], queues[-1], json.dumps(queues))))
        # Both branches pass the current time as the deadline, so a failed request is not retried.
        if monotonic() >= self._refreshed_at + self._refresh_every_s:
            queries += [SELECT_VERSIONS, SELECT_DEADLINES]
            *results, versions, earliest = self._clock.measure_offset(
                self._server, monotonic(), queries
            )
            self._note_versions(*versions.rows()[0])
            for due in due_times.due_work_from_row(earliest.rows()[0], self._clock.now()):
                self._deadlines.record_due_time(due.kind, due.at)
            self._refreshed_at = monotonic()
        else:
            results = Stream(self._server).execute(queries, monotonic(), close_stream=True)
        self._wake_signaled(results[0].rows())
        self._wake_receivers({id_ for (id_,) in results[1].rows()} if queues else set())

    def _note_versions(self, catalog: str, migration: int) -> None:
        """Drops the cached queues and topics if they have changed. Raises SchemaMismatch if a newer
        version has migrated the database."""
        self._names.advance_to(catalog, migration)
        if catalog != self._catalog_version:  # an awaited queue may have been paused or deleted
            self._catalog_version = catalog
            self._waiters.wake_all_channels()

    def _wake_signaled(self, rows: Sequence[Row]) -> None:
        # None means that some signals were missed, so all their waiters must check.
        signaled = self._signals.read(rows)
        for channel in self._waiters.active_channels():
            if channel >= WakeWaiters.FIRST and (signaled is None or channel in signaled):
                self._last_activity = monotonic()
                self._waiters.wake_channel(channel)

    def _wake_receivers(self, ready: set[int]) -> None:
        if ready - self._ready_queues:
            self._last_activity = monotonic()
        self._ready_queues = ready
        for queue_id in ready:
            self._waiters.wake_one_receiver(queue_id)
