"""Broadcasts each committed change.

cd examples && mqlite worker prices.forward:workers --db prices.db
"""

import mqlite
from prices.database import app

workers = mqlite.Workers()


@workers.subscriber(
    "price-changes",
    "forward-prices",
    max_delivery_count=1_000_000,  # a dead letter would leave the caches stale
    retry_max_delay="4s",
)
def forward(message: mqlite.Delivery) -> None:
    app.mq.broadcast("prices", message.json())
