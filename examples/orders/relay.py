"""Forwards the events in the shop's own file to a shared broker.

With the broker's address in BROKER_URL, and a key that may send in SHOP_TOKEN:

cd examples
mqlite worker orders.relay --db shop.db
"""

import os

import mqlite

workers = mqlite.Workers()
broker = mqlite.connect(os.environ["BROKER_URL"], token=os.environ["SHOP_TOKEN"])


@workers.subscriber(
    "orders",
    "relay",
    concurrency=8,
    max_delivery_count=1_000_000,  # outlasts an outage of a month
    retry_max_delay="4s",
    block_on_dead_letter=True,
)
def forward(message: mqlite.Delivery) -> None:
    broker.publish(
        "orders",
        message.body,
        idempotency_key=message.message_id or f"{message.enqueued_at} {message.seq_number}",
        subject=message.subject,
        group_id=message.group_id,
        content_type=message.content_type,
        properties=message.properties,
    )
