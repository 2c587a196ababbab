"""The names and formats under which mqlite's Celery integration stores its data.

The broker needs them too, to decide which permission a write needs. "kombu" is the messaging
library that Celery uses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from mqlite.types.messages import ENVELOPE_PROPERTY as ENVELOPE_PROPERTY

ROUTES_KEY: Final = "kombu/routing"
"""The key of `CeleryRoutes` in mqlite's key-value store, which also holds the keys below."""
QUEUE_IN_USE_KEY_PREFIX: Final = "kombu/in-use/"
"""Begins the key of a stored value that marks a temporary queue as in use. The rest of the key is a
digest of the queue's name."""
HASHED_RESULT_KEY_PREFIX: Final = "celery-"
"""A result backend key that is too long or not printable is replaced by this prefix plus its
digest."""


class ExchangeBinding(NamedTuple):
    """Routes an exchange's messages to a queue if their routing key matches `pattern`."""

    exchange: str
    exchange_type: str
    pattern: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.exchange_type == "topic":
            return _words_match(self.pattern.split("."), routing_key.split("."))
        return self.exchange_type == "fanout" or self.pattern == routing_key


def _words_match(pattern: Sequence[str], words: Sequence[str]) -> bool:
    """Matches a routing key against an AMQP topic pattern, in which `*` stands for one word and `#`
    for any number of words."""
    # How many words the pattern has matched so far. After a `#`, there are several possibilities.
    consumed = {0}
    for part in pattern:
        if part == "#":
            consumed = {*range(min(consumed), len(words) + 1)}
        else:
            consumed = {n + 1 for n in consumed if n < len(words) and part in ("*", words[n])}
        if not consumed:
            return False
    return len(words) in consumed


class CeleryRoutes(msgspec.Struct, frozen=True):
    """The routing table that is stored under `ROUTES_KEY`. `temporary` names the temporary
    queues."""

    bindings: frozenset[ExchangeBinding] = frozenset()
    temporary: frozenset[str] = frozenset()
