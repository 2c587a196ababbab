"""Keeps an invoice for each order.

cd examples
python -m orders.prepare shop.db
mqlite worker orders.billing --db shop.db
"""

import os

import mqlite
from orders.database import transaction
from orders.events import OrderCanceled, OrderPlaced

SCHEMA = "CREATE TABLE IF NOT EXISTS invoices (order_id PRIMARY KEY, cents, state)"
CURRENCIES = os.environ.get("CURRENCIES", "EUR").split(",")

workers = mqlite.Workers()


@workers.subscriber(
    "orders",
    "billing",
    expr='subject in ["order.placed", "order.canceled"]',
    concurrency=4,
    block_on_dead_letter=True,
    update=False,
)
def bill(event: OrderPlaced | OrderCanceled) -> None:
    with transaction("billing.db", SCHEMA) as database:
        if isinstance(event, OrderCanceled):
            database.execute("UPDATE invoices SET state = 'void' WHERE order_id = ?", [event.order])
        elif event.currency in CURRENCIES:
            insert = "INSERT OR IGNORE INTO invoices VALUES (?, ?, 'open')"
            database.execute(insert, (event.order, event.cents))
        else:
            raise mqlite.Reject("UnknownCurrency", event.currency)
