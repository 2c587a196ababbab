import pytest
from httpx2 import ASGITransport, AsyncClient
from shop.db import Order, Session
from shop.tasks import app, send_receipt
from shop.web import api
from sqlalchemy.exc import NoResultFound

from mqlite import testing

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("database", "task_queue")]


async def test_an_order_gets_a_receipt():
    async with AsyncClient(transport=ASGITransport(api), base_url="http://shop") as client:
        placed = (await client.post("/orders?email=ada@example.com")).json()
    assert testing.enqueued(send_receipt) == [{"order_id": placed["order"]}]

    await testing.work_async(app)
    async with Session() as session:
        assert (await session.get_one(Order, placed["order"])).receipt_sent


async def test_a_task_that_raises_fails_the_test():
    await send_receipt.aenqueue(-1)
    with pytest.raises(NoResultFound):
        await testing.work_async(app)
