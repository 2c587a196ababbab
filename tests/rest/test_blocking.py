"""`/v1` on a subscription that has `block_on_dead_letter`."""

from __future__ import annotations

import pytest

from mqlite.embedded import Embedded

from .conftest import STORES
from .support import Rest, subscriber_path


@pytest.mark.parametrize("store", STORES)
def test_a_nack_blocks_the_subscription_until_the_replay(rest: Rest, mq: Embedded) -> None:
    rest.create("orders", "billing")
    mq.create_queue(
        "orders/billing",
        kind="subscription",
        ordering_mode="strict_fifo",
        max_delivery_count=1,
        block_on_dead_letter=True,
    )
    first = rest.publish("orders")
    rest.publish("orders")
    path = subscriber_path("orders", "billing")
    assert rest.settle(path, rest.claim("orders", "billing")[0], "nack").status == 200
    assert mq.receive("orders/billing") == []
    rest.post(f"{path}/dlq/replay", {"message_ids": [first]})
    assert [each.message_id for each in mq.receive("orders/billing", max_messages=2)] == [first]
