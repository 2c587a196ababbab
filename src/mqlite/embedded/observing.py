"""Reports on an open database: its status, a snapshot of its metrics (an `Observation`), and its
per-minute history."""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import Final

from mqlite import __version__
from mqlite.embedded.stats_history import MAX_SAMPLES, SAMPLE_INTERVAL_MS, StatsHistory
from mqlite.embedded.throughput import ThroughputEstimator
from mqlite.engine.activity import traffic
from mqlite.engine.admin import inventory
from mqlite.engine.messages import browse
from mqlite.errors import Closed, InTransaction, WrongProcess
from mqlite.observation.faults import classify_error
from mqlite.observation.schema import (
    NO_HTTP,
    CollectionStatus,
    Observation,
    QueueGauges,
    Runtime,
    Samples,
    Storage,
)
from mqlite.runtime.locks import new_lock
from mqlite.stores.store import Store
from mqlite.types.messages import MESSAGE_STATES
from mqlite.types.queues import StoreStatus

_CALLER_ERRORS: Final = (Closed, InTransaction, WrongProcess)
"""These errors mean that the call is not allowed, not that the database has a fault, so they
propagate."""

_SQLITE_BACKENDS: Final = ("memory", "local file")
_NOT_COUNTED_WARNING: Final = "queues and subscriptions could not be counted, and are reported as 0"


class Observer:
    """Reports on one store. Thread-safe.

    The reports combine two sources. "Counts" are the numbers of messages in each state, which are
    read from the database. "Counters" are running totals that `store.recorder` keeps in memory;
    `recorder.effects` has those for each queue's message events, such as deliveries.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._last_success_ms = 0
        """When the messages were last counted successfully, or 0 if they never were."""
        self._queue_names: dict[int, str] = {}
        """The names of the existing queues by id, as of the last successful count."""
        self._history = StatsHistory()
        self._throughput = ThroughputEstimator(store.meters.started_at_ms)
        self._history_lock = new_lock()

    def status(self) -> StoreStatus:
        """Returns the store's status. If the database cannot be read, the numbers of queues and
        subscriptions are 0 and a warning is added.

        Raises Closed, InTransaction or WrongProcess.
        """
        try:
            counts = self._store.run(browse.counts())
        except _CALLER_ERRORS:
            raise
        except Exception:  # The store has already counted and logged the failure.
            status = self._store.status()
            status.warnings.append(_NOT_COUNTED_WARNING)
            return status
        return self._store.status(*counts)

    def observe(
        self, cached_counts: Callable[[], inventory.Inventory] | None = None
    ) -> Observation:
        """Returns a snapshot of all metrics. If `cached_counts` is given, it supplies cached message
        counts.

        If the database cannot be read, the snapshot marks the collection as unavailable but still
        has the in-memory counters. Raises Closed, InTransaction or WrongProcess.
        """
        store, recorder = self._store, self._store.meters
        counts, collection = self._count_messages(cached_counts)
        gauges = [] if counts is None else [_gauges(queue, counts.at) for queue in counts.queues]
        subscriptions = sum(queue.kind == "subscription" for queue in gauges)
        lags = {} if counts is None else {name: ms / 1000 for name, ms in counts.lags.items()}
        return Observation(
            sampled_at_ms=store.clock.now() if counts is None else counts.at,
            started_at_ms=recorder.started_at_ms,
            backend=store.location.backend,
            version=__version__,
            access="embedded",
            collection=collection,
            queue_count=len(gauges) - subscriptions,
            subscription_count=subscriptions,
            queues=None if counts is None else gauges,
            runtime=self._runtime(),
            messages=recorder.message_events.snapshot(self._queue_names),
            storage=Storage(operations=recorder.storage.snapshot(), pool=store.pool_stats()),
            maintenance=recorder.maintenance.snapshot(lags),
            filters=recorder.message_events.filter_failures(),
            http=NO_HTTP,
        )

    def record_sample_if_due(self) -> None:
        """Adds a sample to the history, unless this minute already has one. Raises like
        `observe`."""
        store, recorder = self._store, self._store.meters
        with self._history_lock:
            if self._history.is_sample_due(now := store.clock.now()):
                stored_traffic = self._read_traffic(now)
                message_counts, _ = self._count_messages()
                queue_ids = {name: id_ for id_, name in self._queue_names.items()}
                event_counts = self._throughput.take_samples(
                    now, recorder.message_events.counts_by_queue_id(), stored_traffic, queue_ids
                )
                self._history.add_samples(
                    now, message_counts, event_counts, recorder.storage.write_count_and_seconds()
                )

    def _read_traffic(self, now: int) -> traffic.Traffic | None:
        """Counts the messages that all processes have recently sent, completed and failed, from the
        rows in the database. Returns None if that fails or is not needed.

        With a SQLite file the counters already cover all processes, so only the first sample reads
        the database, to fill in the time before the database was opened.
        """
        if self._throughput.has_sampled and self._store.location.backend in _SQLITE_BACKENDS:
            return None
        try:
            return self._store.run(
                traffic.since(
                    self._throughput.traffic_position, now - MAX_SAMPLES * SAMPLE_INTERVAL_MS, now
                )
            )
        except _CALLER_ERRORS:
            raise
        except Exception:  # The store has logged the failure, and the next sample catches up.
            return None

    def history(self, queue: str, since_ms: int) -> Samples:
        """Returns the samples after `since_ms`, including one for the current minute. Raises like
        `observe`."""
        self.record_sample_if_due()
        with self._history_lock:
            return self._history.samples_since(since_ms, queue)

    def _count_messages(
        self, cached_counts: Callable[[], inventory.Inventory] | None = None
    ) -> tuple[inventory.Inventory | None, CollectionStatus]:
        """Counts each queue's messages by state, and reports whether that worked. The counts are
        None if it failed. Also updates `_queue_names`, and retires the counters of deleted
        queues."""
        started = perf_counter()
        counts: inventory.Inventory | None = None
        error_code = ""
        effects = self._store.meters.message_events
        self._store.meters.merge_other_processes()  # Add the counters of other processes.
        # A queue that has in-memory counters but is not in the database has been deleted. List the
        # queues with counters before reading the database, or a queue that is created in between
        # would look deleted. A new queue would also look deleted if the counts are cached, so in
        # that case the empty set turns the detection off.
        queues_with_counters = set() if cached_counts else effects.counted_queue_ids()
        try:
            counts = (
                cached_counts() if cached_counts else self._store.run(inventory.count_messages())
            )
        except _CALLER_ERRORS:
            raise
        # Metrics must work when the database does not, so report any error as a code.
        except Exception as error:
            error_code = classify_error(error).code
        else:
            self._last_success_ms = counts.at
            self._queue_names = {queue.id: queue.name for queue in counts.queues}
            # This is the only way to learn that another process has deleted a queue.
            for queue_id in sorted(
                queues_with_counters.difference(queue.id for queue in counts.queues)
            ):
                effects.record_queue_deleted(queue_id)
        return counts, CollectionStatus(
            state="unavailable" if counts is None else "available",
            last_success_at_ms=self._last_success_ms,
            duration_seconds=perf_counter() - started,
            error_code=error_code,
        )

    def _runtime(self) -> Runtime:
        probe = self._store.probe()
        return Runtime(
            schema_version=self._store.schema_version,
            read_available=probe.ping_s is not None,
            ping_seconds=probe.ping_s,
            db_size_available=probe.file_bytes is not None,
            db_size_bytes=probe.file_bytes,
            wal_size_bytes=probe.log_bytes,
            free_pages=probe.free_pages,
            file_in_place=probe.is_at_original_location,
            sends_refused=probe.sends_refused,
        )


def _gauges(queue: inventory.QueueCounts, now: int) -> QueueGauges:
    states = {state: getattr(queue, state) for state in MESSAGE_STATES}
    age_ms = 0 if queue.oldest_at is None else max(now - queue.oldest_at, 0)
    return QueueGauges(
        queue=queue.name,
        kind=queue.kind,
        **states,
        unexpected=0,  # A table constraint keeps every row in one of the five states.
        retained=sum(states.values()),
        oldest_message_age_seconds=age_ms / 1000,
    )
