"""Takes orders, in as many processes as you like.

uvicorn shop.web:api --workers 2
"""

from fastapi import FastAPI

from shop.database import Order, Session
from shop.jobs import charge

api = FastAPI()


@api.post("/orders")
def place(article: str, cents: int) -> int:
    with Session.begin() as session:
        order = Order(article=article, cents=cents)
        session.add(order)
        session.flush()  # gives it its id
        charge.using(on=session).enqueue(order.id)
        return order.id


@api.put("/orders/{number}")
def correct(number: int, cents: int) -> None:
    with Session.begin() as session:
        session.get_one(Order, number).cents = cents
