"""Checks a producer's change to the routing table of mqlite's Celery integration.

The table is a set of bindings, each of which routes the matching messages of an exchange to a
queue. A producer, which has only the permission `send`, may add one binding at a time. It may not
add one that would let it copy the messages of another queue.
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
    """Raises PermissionDenied unless the write adds exactly one permitted binding to the stored
    table, and changes nothing else."""
    # A producer may fill only half of the maximum size. The rest is reserved for workers, which
    # cannot start without their own bindings.
    if not request.ttl_ms and len(request.data) <= max_bytes // 2:
        with suppress(*DECODING_ERRORS):
            old = msgspec.json.decode(stored_table, type=CeleryRoutes)
            new = msgspec.json.decode(request.data, type=CeleryRoutes)
            # The unpacking raises ValueError unless exactly one binding is new.
            [added] = new.bindings - old.bindings
            if new == CeleryRoutes(old.bindings | {added}, old.temporary):
                _check_binding(added, old)
                return
    raise PermissionDenied(
        "the permission send only adds a binding to Celery's routes; this change needs manage"
    )


def _check_binding(added: ExchangeBinding, routes: CeleryRoutes) -> None:
    """Raises PermissionDenied if the binding would copy another queue's messages, which needs
    `manage`.

    Bindings of the type "direct" may overlap, because by default Celery gives all queues the same
    such binding, and sends to each queue by its name.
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
    if "fanout" in (one.exchange_type, other.exchange_type):
        return True
    left, right = one.pattern.split("."), other.pattern.split(".")
    if "#" not in (*left, *right) and len(left) != len(right):
        return False
    # Compare the words from the start and then from the end, each time up to the first "#". In a
    # pattern, "*" matches one word and "#" any number of words.
    for pairs in (zip(left, right, strict=False), zip(left[::-1], right[::-1], strict=False)):
        for left_word, right_word in pairs:
            words = (left_word, right_word)
            if "#" in words:
                break
            if "*" not in words and left_word != right_word:
                return False
    return True
