"""Polls the database for what other processes have done, in case a notification was lost.

Every poll wakes a receiver of each queue that has a message. About once a second, a full poll also
finds out whether queues have changed and when timed work is due. All of that is one statement, so
an idle process puts little load on the server.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from mqlite.engine.maintenance import due_times
from mqlite.stores.due_times import MaintenanceDueTimes
from mqlite.stores.postgres.clock import SYNC_EVERY_S, DatabaseClock
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.name_cache import SharedNameCache
from mqlite.stores.postgres.notifications.channels import FOLLOW_UP_DUE
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.stores.waiters import Waiters

_QUICK_POLL: Final = """
    SELECT ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE EXISTS (
                SELECT 1 FROM mqlite_messages WHERE queue_id = awaited AND state = 'active' AND head = 1)),
           EXISTS (SELECT 1 FROM mqlite_follow_ups WHERE due_at = 0)
"""
"""`$1` has the ids on which this process waits, which `Waiters` calls channels. Each stands for a
queue, or for an event such as the end of a job. The statement selects two values:

- The ids of the queues that have a message ready. `head = 1` means that no earlier message of the
  same FIFO group blocks the message.
- Whether a follow-up is due at once. That is work which a transaction left for after its commit.
"""
_FULL_POLL: Final = f"""{_QUICK_POLL},
           ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE NOT EXISTS (
                SELECT 1 FROM mqlite_queues WHERE id = awaited AND deleted_at IS NULL)),
           (SELECT version FROM mqlite_catalogue), {due_times.NEXT_DUE_COLUMNS}
"""
"""Also selects the ids in `$1` that stand for events or deleted queues, the counter of changes to
queues and topics, and the due times of maintenance work."""


class Poller:
    """Runs the polls, and passes their results on to the parts of the store that need them."""

    def __init__(
        self,
        schema: str,
        clock: DatabaseClock,
        name_cache: SharedNameCache,
        maintenance_due_times: MaintenanceDueTimes,
        waiters: Waiters,
    ) -> None:
        self._schema = schema
        self._clock = clock
        self._name_cache = name_cache
        self._maintenance_due_times = maintenance_due_times
        self._waiters = waiters
        self._last_full_poll_at = self._clock_synced_at = monotonic()

    @property
    def is_clock_sync_due(self) -> bool:
        """Whether the next full poll will also measure the server's time."""
        return monotonic() - self._clock_synced_at >= SYNC_EVERY_S

    def make_next_poll_full(self) -> None:
        self._last_full_poll_at = float("-inf")

    def schedule_follow_ups(self) -> None:
        """Makes maintenance run the follow-ups now."""
        self._maintenance_due_times.record_due_time(FOLLOW_UP_DUE, self._clock.now())

    def poll(self, connection: Connection, *, full_poll_interval_s: float) -> None:
        """Runs a full poll if one is due. Otherwise it runs a quick poll, if there are waiters."""
        awaited_ids = self._waiters.active_channels()
        is_full_poll = monotonic() - self._last_full_poll_at >= full_poll_interval_s
        if not (awaited_ids or is_full_poll):
            return
        sql = qualify_tables(self._schema, _FULL_POLL if is_full_poll else _QUICK_POLL)
        [row] = connection.execute(sql, (awaited_ids,)).fetchall()
        ready_queue_ids, has_due_follow_ups, *full_poll_columns = row
        for queue_id in ready_queue_ids:
            self._waiters.wake_one_receiver(queue_id)
        if has_due_follow_ups:
            self.schedule_follow_ups()
        if not is_full_poll:
            return
        self._last_full_poll_at = monotonic()
        event_and_deleted_queue_ids, catalog_version, *due_columns = full_poll_columns
        self._name_cache.advance_to(catalog_version)  # drops cached queues and topics if stale
        # The poll cannot see whether an event has happened, so its waiters check for themselves.
        for id_ in event_and_deleted_queue_ids:
            self._waiters.wake_channel(id_)
        for due in due_times.due_work_from_row(due_columns, self._clock.now()):
            self._maintenance_due_times.record_due_time(due.kind, due.at)
        if self.is_clock_sync_due:
            self._clock_synced_at = monotonic()
            self._clock.measure(connection)
