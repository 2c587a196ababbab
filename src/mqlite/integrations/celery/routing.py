"""The exchanges' bindings and the list of temporary queues, kept in one stored value."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

import msgspec

from mqlite.errors import VersionConflict
from mqlite.integrations.celery.database import SharedDatabase
from mqlite.wire.celery import ROUTES_KEY, CeleryRoutes, ExchangeBinding

EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})


class RoutingTable:
    """Reads and updates the routes. Each lookup checks the stored value's version, so it sees
    changes by other processes."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        self._cached = (0, CeleryRoutes())

    def queues_for(self, exchange: str, routing_key: str) -> set[str]:
        return {
            binding.queue
            for binding in self._read()[1].bindings
            if binding.exchange == exchange and binding.matches(routing_key)
        }

    def bindings(self) -> frozenset[ExchangeBinding]:
        return self._read()[1].bindings

    def temporary_queues(self) -> frozenset[str]:
        return self._read()[1].temporary

    def add(
        self, bindings: Collection[ExchangeBinding] = (), temporary_queues: Collection[str] = ()
    ) -> None:
        self._update(
            lambda old: CeleryRoutes(
                old.bindings.union(bindings), old.temporary.union(temporary_queues)
            )
        )

    def remove(
        self, unwanted: Callable[[ExchangeBinding], bool], temporary_queue: str = ""
    ) -> None:
        """Removes the unwanted bindings, and the queue named `temporary` from the temporary
        queues."""

        def without(old: CeleryRoutes) -> CeleryRoutes:
            kept = frozenset(binding for binding in old.bindings if not unwanted(binding))
            return CeleryRoutes(kept, old.temporary - {temporary_queue})

        self._update(without)

    def close(self) -> None:
        """Does nothing; `SharedDatabase` calls it on each of its helpers."""

    def _read(self, *, cached: bool = True) -> tuple[int, CeleryRoutes]:
        """Returns the stored value's version and the routes. Version 0 means that nothing is
        stored."""
        version, routes = self._cached if cached else (0, CeleryRoutes())
        changed_values = self._database.outbox_or_handle().get_values(
            [ROUTES_KEY], known={ROUTES_KEY: version}
        )
        if changed_values:
            version = changed_values[ROUTES_KEY].version
            routes = msgspec.json.decode(changed_values[ROUTES_KEY].data, type=CeleryRoutes)
            # Do not cache inside a transaction, which may roll back.
            if not self._database.in_app_transaction():
                self._cached = version, routes
        return version, routes

    def _update(self, transform: Callable[[CeleryRoutes], CeleryRoutes]) -> None:
        """Replaces the routes with `transform(routes)`, and retries if another process wrote
        first."""
        while True:
            version, old = self._read(cached=False)
            new = transform(old)
            if new == old:
                return
            with suppress(VersionConflict):
                data = msgspec.json.encode(new)
                self._database.outbox_or_handle().set_value(ROUTES_KEY, data, if_version=version)
                return
