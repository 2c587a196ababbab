"""The routing table, which decides which queues get a Celery message.

Celery publishes each message to a named *exchange*, with a label called the *routing key*. A
*binding* sends an exchange's messages to one queue if their routing key matches. The table holds
all bindings, and the names of the temporary queues.

All processes share the table, which is one versioned entry in mqlite's key-value store. If the
application has a transaction open, `SharedDatabase.outbox_or_handle` returns an object that reads
and writes the entry in that transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from mqlite.errors import VersionConflict
from mqlite.integrations.celery.database import SharedDatabase
from mqlite.wire.celery import ROUTES_KEY, CeleryRoutes, ExchangeBinding

EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})


class _VersionedRoutes(NamedTuple):
    version: int
    """The version of the key-value entry; 0 if there is no entry."""
    routes: CeleryRoutes


_NO_ROUTES: Final = _VersionedRoutes(version=0, routes=CeleryRoutes())


class RoutingTable:
    """Reads and updates the routes. Each lookup checks the entry's version, so it sees
    changes by other processes."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        self._cached = _NO_ROUTES

    def queues_for(self, exchange: str, routing_key: str) -> set[str]:
        return {
            binding.queue
            for binding in self._read().routes.bindings
            if binding.exchange == exchange and binding.matches(routing_key)
        }

    def bindings(self) -> frozenset[ExchangeBinding]:
        return self._read().routes.bindings

    def temporary_queues(self) -> frozenset[str]:
        return self._read().routes.temporary

    def add(
        self, bindings: Collection[ExchangeBinding] = (), temporary_queues: Collection[str] = ()
    ) -> None:
        self._update(
            lambda old: CeleryRoutes(
                old.bindings.union(bindings), old.temporary.union(temporary_queues)
            )
        )

    def remove(
        self, is_unwanted: Callable[[ExchangeBinding], bool], temporary_queue: str = ""
    ) -> None:
        """Removes the unwanted bindings, and takes `temporary_queue` off the temporary queues."""

        def without(old: CeleryRoutes) -> CeleryRoutes:
            kept = frozenset(binding for binding in old.bindings if not is_unwanted(binding))
            return CeleryRoutes(kept, old.temporary - {temporary_queue})

        self._update(without)

    def close(self) -> None:
        """Does nothing. The method exists because `SharedDatabase` closes every object that it
        manages."""

    def _read(self, *, use_cache: bool = True) -> _VersionedRoutes:
        known = self._cached if use_cache else _NO_ROUTES
        # `get_values` omits the entry if it still has the known version.
        changed_entries = self._database.outbox_or_handle().get_values(
            [ROUTES_KEY], known={ROUTES_KEY: known.version}
        )
        if not changed_entries:
            return known
        entry = changed_entries[ROUTES_KEY]
        latest = _VersionedRoutes(entry.version, msgspec.json.decode(entry.data, type=CeleryRoutes))
        # Do not cache inside a transaction, which may roll back.
        if not self._database.in_app_transaction():
            self._cached = latest
        return latest

    def _update(self, transform: Callable[[CeleryRoutes], CeleryRoutes]) -> None:
        """Replaces the routes with `transform(routes)`, and retries if another process wrote
        first."""
        while True:
            version, old = self._read(use_cache=False)
            new = transform(old)
            if new == old:
                return
            with suppress(VersionConflict):
                data = msgspec.json.encode(new)
                self._database.outbox_or_handle().set_value(ROUTES_KEY, data, if_version=version)
                return
