"""Takes orders, in as many processes as you like.

cd examples
python -m shop.prepare
uvicorn shop.web:api --workers 2
"""

from typing import Annotated

from fastapi import FastAPI, HTTPException, Query
from sqlalchemy import select

from shop.database import Order, Session
from shop.jobs import charge

Cents = Annotated[int, Query(gt=-(10**12), lt=10**12)]  # more could overflow the report's sum

api = FastAPI()


@api.post("/orders")
def place(article: str, cents: Cents, key: str = "") -> int:
    with Session.begin() as session:
        if key and (order := session.scalar(select(Order).filter_by(key=key).with_for_update())):
            if (order.article, order.cents) != (article, cents):
                raise HTTPException(409, "another order has this key")
            return order.id  # a double click, or a client's retry
        order = Order(article=article, cents=cents, key=key or None)
        session.add(order)
        session.flush()  # gives it its id
        charge.using(on=session).enqueue(order.id)
        return order.id


@api.put("/orders/{number}")
def correct(number: int, cents: Cents) -> None:
    with Session.begin() as session:
        order = session.get(Order, number, with_for_update=True)
        if order is None:
            raise HTTPException(404)
        if order.amount_is_final:
            raise HTTPException(409, "the bank may already have charged this order")
        order.cents = cents
