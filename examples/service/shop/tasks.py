"""The app takes SQLAlchemy's URL. To give mqlite its own schema, add `schema="mqlite"`."""

import logging

import mqlite
from shop.db import URL, Order, Session, engine

app = mqlite.App(URL, concurrency=8)
log = logging.getLogger(__name__)


@app.task(retries=5, timeout="1m")
async def send_receipt(order_id: int) -> None:
    async with Session.begin() as session:
        order = await session.get_one(Order, order_id)
        if not order.receipt_sent:
            # A crash before the commit repeats this, so give a mail service an idempotency key.
            log.info("sending the receipt", extra={"order": order.id})
            order.receipt_sent = True


@app.on_child_stop
async def disconnect() -> None:
    await engine.dispose()
