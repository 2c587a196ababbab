"""What an open queue tells of itself: its status, and the observation of all its work."""

from __future__ import annotations

import threading
from collections.abc import Callable
from time import perf_counter
from typing import Final

from mqlite import __version__
from mqlite.embedded.stats_history import INTERVAL_MS, KEPT, Past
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

_NOT_NOW: Final = (Closed, InTransaction, WrongProcess)
"""Errors that say of the one who asks that he may not, and nothing of the database."""

_LOCAL: Final = ("memory", "local file")
_NOT_COUNTED: Final = "queues and subscriptions could not be counted, and are reported as 0"


class Observer:
    """Observes one store. Any thread may ask."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._last_success = 0
        self._live: dict[int, str] = {}
        self._past = Past()
        self._throughput = Throughput(store.recorder.started_at_ms)
        self._sampling = threading.Lock()

    def status(self) -> StoreStatus:
        """The store, for an operator. A database that cannot be read leaves the counts of
        queues and subscriptions at 0, with a warning. Raises Closed, InTransaction,
        WrongProcess."""
        try:
            counts = self._store.run(browse.counts())
        except _NOT_NOW:
            raise
        except Exception:  # of whatever kind, as below; the operation is counted and logged
            status = self._store.status()
            status.warnings.append(_NOT_COUNTED)
            return status
        return self._store.status(*counts)

    def observe(self, recent: Callable[[], inventory.Inventory] | None = None) -> Observation:
        """Everything, as of now, or with the `recent` counts. A database that cannot be read makes the collection
        unavailable, and leaves the counters. Raises Closed, InTransaction, WrongProcess."""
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
        """Remember how it is now, unless that was done in this minute. Raises as `observe`."""
        store, recorder = self._store, self._store.recorder
        with self._sampling:
            if self._past.due(now := store.clock.now()):
                stored = self._traffic(now)
                found, _ = self._collect()
                ids = {name: id_ for id_, name in self._live.items()}
                counts = self._throughput.samples(now, recorder.effects.by_queue(), stored, ids)
                self._past.add(now, found, counts, recorder.storage.writes())

    def _traffic(self, now: int) -> traffic.Traffic | None:
        """None if it is not needed or cannot be read. The counters of a file cover all its processes,
        so there only the first sample reads it."""
        if self._throughput.has_begun and self._store.location.backend in _LOCAL:
            return None
        try:
            return self._store.run(
                traffic.since(self._throughput.position, now - KEPT * INTERVAL_MS, now)
            )
        except _NOT_NOW:
            raise
        except Exception:  # the operation is counted and logged, and the next one catches up
            return None

    def past(self, queue: str, since_ms: int) -> Samples:
        """What is remembered, and how it is now. Raises as `observe`."""
        self.sample()
        with self._sampling:
            return self._past.since(since_ms, queue)

    def _collect(
        self, recent: Callable[[], inventory.Inventory] | None = None
    ) -> tuple[inventory.Inventory | None, CollectionStatus]:
        started = perf_counter()
        found: inventory.Inventory | None = None
        code = ""
        effects = self._store.recorder.effects
        self._store.recorder.merge_others()
        # Before the count, which misses what is created meanwhile; so does an older one.
        used = set() if recent else effects.queues()
        try:
            found = recent() if recent else self._store.run(inventory.count_messages())
        except _NOT_NOW:
            raise
        except Exception as error:  # of whatever kind: to be observed is what it is for
            code = fault_of(error).code
        else:
            self._last_success = found.at
            self._live = {queue.id: queue.name for queue in found.queues}
            # Nothing else tells of the queues that other processes delete.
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
        unexpected=0,  # a rule of the table keeps every row in one of the five
        retained=sum(states.values()),
        oldest_message_age_seconds=age_ms / 1000,
    )
