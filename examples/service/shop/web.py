"""An order and the job that sends its receipt commit together."""

from fastapi import FastAPI

from shop.db import Order, Session
from shop.tasks import send_receipt

api = FastAPI()


@api.post("/orders", status_code=201)
async def place_order(email: str) -> dict[str, int | str]:
    async with Session.begin() as session:
        session.add(order := Order(email=email))
        await session.flush()
        job = await send_receipt.using(on=session).aenqueue(order.id)
    return {"order": order.id, "job": job.id}
