"""Polls the database for changes that other processes have made.

Processes normally report their changes to each other with PostgreSQL's NOTIFY. A notification can
be lost, so each process also polls.

There are two kinds of poll. Each is a single statement, which keeps the load on the server low.

- A *quick poll* finds the queues that have a message for a waiter, and checks for follow-ups.
- A *full poll* runs about once a second, and includes the quick poll. It also checks whether queues
  or topics have changed, and when maintenance is next due.
"""

from __future__ import annotations

from time import monotonic
from typing import Any, Final

from mqlite.engine.maintenance import due_times
from mqlite.engine.state import fifo
from mqlite.stores.due_times import MaintenanceDueTimes
from mqlite.stores.postgres.clock import SYNC_EVERY_S, DatabaseClock
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.name_cache import SharedNameCache
from mqlite.stores.postgres.notifications.channels import FOLLOW_UP_DUE
from mqlite.stores.postgres.silent_clients import StalledSessionCheck
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.stores.postgres.translation import translate_statement
from mqlite.stores.waiters import Waiters

_IS_CLAIMABLE: Final = translate_statement(fifo.is_claimable_sql("m"))
_QUICK_POLL: Final = f"""
    SELECT ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE (
                SELECT true FROM mqlite_messages AS m WHERE queue_id = awaited AND {_IS_CLAIMABLE}
                 ORDER BY priority DESC, sort_at, seq LIMIT 1)),
           EXISTS (SELECT 1 FROM mqlite_follow_ups WHERE due_at = 0)
"""
"""Takes the channels that have waiters as `$1`, and selects two values:

- The ids of the queues in `$1` that have a message ready. With EXISTS instead of ORDER BY, the
  server may read the whole backlog.
- Whether any follow-up should run immediately.
"""
_FULL_POLL: Final = f"""{_QUICK_POLL},
           ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE NOT EXISTS (
                SELECT 1 FROM mqlite_queues WHERE id = awaited AND deleted_at IS NULL)),
           (SELECT coalesce(max(version), 0) FROM mqlite_catalogue), {due_times.NEXT_DUE_COLUMNS}
"""
"""Selects the two values of the quick poll, and then:

- The channels in `$1` that are not the id of an existing queue. Each stands for an event or for a
  deleted queue.
- The catalog version, a number that grows whenever a queue or topic changes.
- Several columns that say when each kind of maintenance work is next due.
"""


class Poller:
    """Runs the polls and acts on the results: wakes waiters, drops stale cached queues and topics,
    and schedules maintenance."""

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
        self._stalled_session_check = StalledSessionCheck()

    @property
    def seconds_since_clock_sync(self) -> float:
        return monotonic() - self._clock_synced_at

    def make_next_poll_full(self) -> None:
        self._last_full_poll_at = float("-inf")

    def schedule_follow_ups(self) -> None:
        self._maintenance_due_times.record_due_time(FOLLOW_UP_DUE, self._clock.now())

    def poll(self, connection: Connection, *, full_poll_interval_s: float) -> list[int]:
        """Runs a full poll if one is due. Otherwise it runs a quick poll, if there are waiters.
        Returns the ids of the queues that have a message for a waiter."""
        channels = self._waiters.active_channels()
        is_full_poll = monotonic() - self._last_full_poll_at >= full_poll_interval_s
        if not (channels or is_full_poll):
            return []
        sql = qualify_tables(self._schema, _FULL_POLL if is_full_poll else _QUICK_POLL)
        [row] = connection.execute(sql, (channels,)).fetchall()
        ready_queue_ids, has_due_follow_ups, *full_poll_columns = row
        for queue_id in ready_queue_ids:
            self._waiters.wake_one_receiver(queue_id, all_processes_know=True)
        if has_due_follow_ups:
            self.schedule_follow_ups()
        if is_full_poll:
            self._apply_full_poll(connection, full_poll_columns)
        return [*ready_queue_ids]

    def _apply_full_poll(self, connection: Connection, full_poll_columns: list[Any]) -> None:
        self._last_full_poll_at = monotonic()
        non_queue_channels, catalog_version, *due_columns = full_poll_columns
        self._name_cache.advance_to(catalog_version)  # drops cached queues and topics if stale
        # Each of these channels stands for an event or a deleted queue. The poll cannot see whether
        # an event has happened, so wake all these waiters and let them check for themselves.
        for channel in non_queue_channels:
            self._waiters.wake_channel(channel)
        for due in due_times.due_work_from_row(due_columns, self._clock.now()):
            self._maintenance_due_times.record_due_time(due.kind, due.at)
        if self.seconds_since_clock_sync >= SYNC_EVERY_S:
            self._clock_synced_at = monotonic()
            self._clock.measure(connection)
        self._stalled_session_check.run_if_due(connection)
