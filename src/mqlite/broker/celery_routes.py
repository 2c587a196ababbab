"""Checks a producer's change to the routing table of mqlite's Celery integration.

In Celery, a producer sends a message to an *exchange*, together with a *routing key* such as
"orders.eu". A *binding* connects an exchange to a queue, and has a pattern such as "orders.*". The
queue gets a copy of each message whose routing key matches the pattern. The routing table is the
set of all bindings.

A producer has only the permission `send`, but needs to add bindings for the queues that it sends
to. A new binding could be abused to get copies of the messages that are meant for another queue. So
the broker lets a producer add only one binding per request, and checks that binding. Any other
change to the table needs the permission `manage`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from mqlite.errors import PermissionDenied
from mqlite.requests.values import SetValue
from mqlite.wire.celery import CeleryRoutes, ExchangeBinding

DECODING_ERRORS: Final = (msgspec.DecodeError, ValueError, TypeError, RecursionError)


def check_routing_table_write(request: SetValue, stored_table: bytes, max_bytes: int) -> None:
    """Checks a producer's request to replace `stored_table` with the table in `request.data`.

    Raises PermissionDenied unless the only difference is one new, permitted binding.
    """
    # A producer must not give the table a time to live, and may fill only half of `max_bytes`. The
    # other half is reserved for workers, which cannot start without adding their own bindings.
    if not request.ttl_ms and len(request.data) <= max_bytes // 2:
        with suppress(*DECODING_ERRORS):
            old = msgspec.json.decode(stored_table, type=CeleryRoutes)
            new = msgspec.json.decode(request.data, type=CeleryRoutes)
            # The unpacking raises ValueError unless exactly one binding is new.
            [added] = new.bindings - old.bindings
            if new == CeleryRoutes(old.bindings | {added}, old.temporary):  # nothing else changed
                _check_binding(added, old)
                return
    raise PermissionDenied(
        "the permission send only adds a binding to Celery's routes; this change needs manage"
    )


def _check_binding(added: ExchangeBinding, routes: CeleryRoutes) -> None:
    """Raises PermissionDenied if the added binding could match messages of another queue.

    Two bindings whose exchange type is "direct" may match the same messages. This exception is
    needed because, by default, Celery binds every queue to one direct exchange with one routing
    key. Celery then bypasses those bindings, and sends each message to a queue by name.
    """
    for other in routes.bindings:
        if (
            other.exchange == added.exchange
            and other.queue != added.queue
            and {other.exchange_type, added.exchange_type} != {"direct"}
            and _may_overlap(other, added)
        ):
            raise PermissionDenied(
                f"binding queue {added.queue[:255]!r} would copy messages of queue {other.queue!r},"
                " which needs the permission manage; start the new queue's worker first"
            )


def _may_overlap(one: ExchangeBinding, other: ExchangeBinding) -> bool:
    """Whether a routing key might match both bindings. When in doubt, returns True."""
    # A "fanout" exchange ignores routing keys, and sends every message to all its queues.
    if "fanout" in (one.exchange_type, other.exchange_type):
        return True
    # A pattern consists of words that are separated by dots. The wildcard "*" matches one word, and
    # "#" matches any number of words.
    left, right = one.pattern.split("."), other.pattern.split(".")
    if "#" not in (*left, *right) and len(left) != len(right):
        return False
    # Compare the words from the start and then from the end, each time up to the first "#".
    for pairs in (zip(left, right, strict=False), zip(left[::-1], right[::-1], strict=False)):
        for left_word, right_word in pairs:
            words = (left_word, right_word)
            if "#" in words:
                break
            if "*" not in words and left_word != right_word:
                return False
    return True
