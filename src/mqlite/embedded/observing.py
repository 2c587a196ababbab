"""Reports on an open queue: its status, a snapshot of its metrics (an `Observation`), and its
per-minute history."""

from __future__ import annotations

import threading
from collections.abc import Callable
from time import perf_counter
from typing import Final

from mqlite import __version__
from mqlite.embedded.stats_history import INTERVAL_MS, KEPT, StatsHistory
from mqlite.embedded.throughput import Throughput
from mqlite.engine.activity import traffic
from mqlite.engine.admin import inventory
from mqlite.engine.messages import browse
from mqlite.errors import Closed, InTransaction, WrongProcess
from mqlite.observation.faults import fault_of
from mqlite.observation.schema import (
    NO_HTTP,
    CollectionStatus,
    Observation,
    QueueGauges,
    Runtime,
    Samples,
    Storage,
)
from mqlite.stores.store import Store
from mqlite.types.messages import STATES
from mqlite.types.queues import StoreStatus

_CALLER_ERRORS: Final = (Closed, InTransaction, WrongProcess)
"""These errors mean that the call is not allowed, not that the database has a fault, so they
propagate."""

_LOCAL: Final = ("memory", "local file")
_NOT_COUNTED: Final = "queues and subscriptions could not be counted, and are reported as 0"


class Observer:
    """Reports on one store. Thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._last_success = 0
        self._live: dict[int, str] = {}
        self._history = StatsHistory()
        self._throughput = Throughput(store.recorder.started_at_ms)
        self._sampling = threading.Lock()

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
            status.warnings.append(_NOT_COUNTED)
            return status
        return self._store.status(*counts)

    def observe(self, recent: Callable[[], inventory.Inventory] | None = None) -> Observation:
        """Returns a snapshot of all metrics. If `recent` is given, it supplies cached message
        counts.

        If the database cannot be read, the snapshot marks the collection as unavailable but still
        has the in-memory counters. Raises Closed, InTransaction or WrongProcess.
        """
        store, recorder = self._store, self._store.recorder
        found, collection = self._collect(recent)
        counted = [] if found is None else [_gauges(queue, found.at) for queue in found.queues]
        subscriptions = sum(queue.kind == "subscription" for queue in counted)
        lags = {} if found is None else {name: ms / 1000 for name, ms in found.lags.items()}
        return Observation(
            sampled_at_ms=store.clock.now() if found is None else found.at,
            started_at_ms=recorder.started_at_ms,
            backend=store.location.backend,
            version=__version__,
            access="embedded",
            collection=collection,
            queue_count=len(counted) - subscriptions,
            subscription_count=subscriptions,
            queues=None if found is None else counted,
            runtime=self._runtime(),
            messages=recorder.effects.snapshot(self._live),
            storage=Storage(operations=recorder.storage.snapshot(), pool=store.pool()),
            maintenance=recorder.maintenance.snapshot(lags),
            filters=recorder.effects.filter_failures(),
            http=NO_HTTP,
        )

    def sample(self) -> None:
        """Adds a sample to the history, unless this minute already has one. Raises like
        `observe`."""
        store, recorder = self._store, self._store.recorder
        with self._sampling:
            if self._history.due(now := store.clock.now()):
                stored = self._traffic(now)
                found, _ = self._collect()
                ids = {name: id_ for id_, name in self._live.items()}
                counts = self._throughput.samples(now, recorder.effects.by_queue(), stored, ids)
                self._history.add(now, found, counts, recorder.storage.writes())

    def _traffic(self, now: int) -> traffic.Traffic | None:
        """Reads all processes' recent traffic from the database. Returns None if that fails or is
        not needed.

        With a SQLite file the counters already cover all processes, so only the first sample needs
        it.
        """
        if self._throughput.has_begun and self._store.location.backend in _LOCAL:
            return None
        try:
            return self._store.run(
                traffic.since(self._throughput.position, now - KEPT * INTERVAL_MS, now)
            )
        except _CALLER_ERRORS:
            raise
        except Exception:  # The store has logged the failure, and the next sample catches up.
            return None

    def history(self, queue: str, since_ms: int) -> Samples:
        """Returns the samples after `since_ms`, including one for the current minute. Raises like
        `observe`."""
        self.sample()
        with self._sampling:
            return self._history.since(since_ms, queue)

    def _collect(
        self, recent: Callable[[], inventory.Inventory] | None = None
    ) -> tuple[inventory.Inventory | None, CollectionStatus]:
        started = perf_counter()
        found: inventory.Inventory | None = None
        code = ""
        effects = self._store.recorder.effects
        self._store.recorder.merge_others()
        # List the queues that have counters before counting messages. Otherwise a queue created in
        # between would look deleted. A cached count may miss new queues too, so it is not used for
        # this.
        used = set() if recent else effects.queues()
        try:
            found = recent() if recent else self._store.run(inventory.count_messages())
        except _CALLER_ERRORS:
            raise
        # Metrics must work when the database does not, so report any error as a code.
        except Exception as error:
            code = fault_of(error).code
        else:
            self._last_success = found.at
            self._live = {queue.id: queue.name for queue in found.queues}
            # This is the only way to learn that another process has deleted a queue.
            for queue_id in sorted(used.difference(queue.id for queue in found.queues)):
                effects.gone(queue_id)
        return found, CollectionStatus(
            state="unavailable" if found is None else "available",
            last_success_at_ms=self._last_success,
            duration_seconds=perf_counter() - started,
            error_code=code,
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
            file_in_place=probe.in_place,
            sends_refused=probe.sends_refused,
        )


def _gauges(queue: inventory.QueueCounts, now: int) -> QueueGauges:
    states = {state: getattr(queue, state) for state in STATES}
    age_ms = 0 if queue.oldest_at is None else max(now - queue.oldest_at, 0)
    return QueueGauges(
        queue=queue.name,
        kind=queue.kind,
        **states,
        unexpected=0,  # A table constraint keeps every row in one of the five states.
        retained=sum(states.values()),
        oldest_message_age_seconds=age_ms / 1000,
    )
