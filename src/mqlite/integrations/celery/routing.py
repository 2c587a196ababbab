"""The exchanges' bindings and the list of temporary queues, kept in one stored value."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from mqlite.errors import VersionConflict
from mqlite.integrations.celery.database import SharedDatabase, in_app_transaction

EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})
_KEY: Final = "kombu/routing"


class ExchangeBinding(NamedTuple):
    exchange: str
    exchange_type: str
    pattern: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.exchange_type == "topic":
            return _words_match(self.pattern.split("."), routing_key.split("."))
        return self.exchange_type == "fanout" or self.pattern == routing_key


def _words_match(pattern: Sequence[str], words: Sequence[str]) -> bool:
    """`*` stands for one word, and `#` for any number."""
    consumed = {0}
    for part in pattern:
        if part == "#":
            consumed = {*range(min(consumed), len(words) + 1)}
        else:
            consumed = {n + 1 for n in consumed if n < len(words) and part in ("*", words[n])}
        if not consumed:
            return False
    return len(words) in consumed


class _Routes(msgspec.Struct, frozen=True):
    bindings: frozenset[ExchangeBinding] = frozenset()
    temporary: frozenset[str] = frozenset()


class RoutingTable:
    """Each lookup checks the value's version, so it sees the bindings of all processes."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        self._cached = (0, _Routes())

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
        self, bindings: Collection[ExchangeBinding] = (), temporary: Collection[str] = ()
    ) -> None:
        self._change(
            lambda old: _Routes(old.bindings.union(bindings), old.temporary.union(temporary))
        )

    def remove(self, unwanted: Callable[[ExchangeBinding], bool], temporary: str = "") -> None:
        def without(old: _Routes) -> _Routes:
            kept = frozenset(binding for binding in old.bindings if not unwanted(binding))
            return _Routes(kept, old.temporary - {temporary})

        self._change(without)

    def close(self) -> None:
        """It holds nothing."""

    def _read(self, *, cached: bool = True) -> tuple[int, _Routes]:
        version, routes = self._cached if cached else (0, _Routes())
        found = self._database.sender().get_values([_KEY], known={_KEY: version})
        if found:
            version = found[_KEY].version
            routes = msgspec.json.decode(found[_KEY].data, type=_Routes)
            if not in_app_transaction():  # which may roll back
                self._cached = version, routes
        return version, routes

    def _change(self, changed: Callable[[_Routes], _Routes]) -> None:
        while True:
            version, old = self._read(cached=False)
            new = changed(old)
            if new == old:
                return
            with suppress(VersionConflict):
                data = msgspec.json.encode(new)
                self._database.sender().set_value(_KEY, data, if_version=version)
                return
