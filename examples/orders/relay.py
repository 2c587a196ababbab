"""Forwards the events in the shop's own file to a shared broker.

BROKER_URL=... SHOP_TOKEN=... mqlite worker orders.relay --db shop.db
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
        idempotency_key=message.message_id,
        subject=message.subject,
        group_id=message.group_id,
        content_type=message.content_type,
        properties=message.properties,
    )
