"""Lists a subscription's deliveries, and the failures of one delivery, for the `/v1` API.

Each subscription of a topic has its own *backing queue*. Publishing a message to the topic puts a
copy into these queues, and each copy is a *delivery*. Each failed attempt to process a delivery is
recorded as a *failure*.

The generators yield steps, such as SQL statements, for a store to run; see `engine/steps.py`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from mqlite.engine import columns
from mqlite.engine.catalog import require_backing_queue
from mqlite.engine.messages.delivery_lookup import (
    DEAD_LETTERED_AT_SQL,
    WAITING_STATES,
    require_delivery,
)
from mqlite.engine.messages.views.paging import find_seqs, read_page
from mqlite.engine.state import failure_history, state_ranges
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, operation
from mqlite.types.limits import ReserveMemory
from mqlite.types.messages import Failure, MessageData

SELECT_LISTED: Final = Sql.no_lock(f"""
    SELECT {columns.PEEK_COLUMNS}, coalesce(lock_token, ''), {DEAD_LETTERED_AT_SQL} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) ORDER BY seq DESC
""")
"""Selects the fields of `DeliveryListEntry` for the given sequence numbers."""


class DeliveryListEntry(NamedTuple):
    message: MessageData
    token: str
    """The lock token, or "" if the delivery is not leased."""
    dead_lettered_at: int
    """When the delivery became a dead letter, or 0 if it is not one."""


@operation(read_only=True)
def list_deliveries(
    topic: str,
    subscription: str,
    *,
    dead: bool,
    before: int,
    limit: int,
    reserve_memory: ReserveMemory | None = None,
) -> OperationSteps[tuple[list[DeliveryListEntry], bool]]:
    """Returns a page of deliveries, newest first, and whether more follow. A page ends at 32 MiB.

    - `dead`: lists dead letters, instead of waiting and leased deliveries.
    - `before`: only deliveries with a lower sequence number are listed.
    - `reserve_memory`: gets the size of the page in bytes, and raises if memory is short.

    Raises NotFound, and any error from `reserve_memory`.
    """
    queue = yield from require_backing_queue(topic, subscription)
    states = ("dead_lettered",) if dead else (*WAITING_STATES, "locked")
    # An index range is a part of a database index that holds messages in certain states.
    # `find_seqs` takes the names of the ranges to search, each with an extra SQL parameter. These
    # ranges need no parameter, so each name maps to "".
    sources = dict.fromkeys(state_ranges.index_ranges(states), "")
    # Ask for one more than `limit`, to learn whether another page follows.
    seqs = yield from find_seqs(queue, sources, before - 1, limit + 1, newest_first=True)
    rows, covered_count = yield from read_page(SELECT_LISTED, seqs[:limit], reserve_memory)
    entries = []
    for row in rows:
        token, dead_lettered_at = row[columns.MESSAGE_COLUMN_COUNT :]
        entries.append(DeliveryListEntry(columns.message_from_row(row), token, dead_lettered_at))
    # `covered_count` is how many of the sequence numbers fit into the page.
    has_more = covered_count < len(seqs)
    return entries, has_more


@operation(read_only=True)
def list_failures(
    topic: str, subscription: str, message_id: str, before: int, limit: int
) -> OperationSteps[tuple[int, list[Failure]]]:
    """Returns the id of the subscription's queue, and the delivery's failures with ids below
    `before`, newest first. Raises NotFound."""
    queue = yield from require_backing_queue(topic, subscription)
    delivery = yield from require_delivery(queue, message_id)
    failures = yield from failure_history.read_failures(delivery.seq, before, limit)
    return queue.id, failures
