"""The shop's background tasks: payment, reminder and nightly report.

cd examples
python -m shop.prepare
mqlite worker shop.jobs:app --concurrency 4
"""

from sqlalchemy import func, select

import mqlite
from shop.database import PATH, Order, Session

app = mqlite.App(PATH)


@app.task(retries=4, backoff="10s", timeout="1m")
def charge(number: int) -> None:
    with Session.begin() as session:
        order = session.get_one(Order, number, with_for_update=True)
        if order.paid:
            return  # a job can run twice
        if order.cents <= 0:
            raise mqlite.Reject("nothing to pay")
        order.amount_is_final = True
    with Session.begin() as session:
        order = session.get_one(Order, number)  # takes no lock, so the bank may take its time
        pay(order, f"order-{number}")  # after a crash, the bank recognizes this key
        order.paid = True
        remind.using(on=session, id=f"remind-{number}", delay="7d").enqueue(number)


@app.task
def remind(number: int) -> None:
    print(f"order {number}: how do you like it?")


@app.task(cron="0 3 * * *", timezone="Europe/Berlin")
def report() -> None:
    with Session() as session:
        cents = session.scalar(select(func.sum(Order.cents)).where(Order.paid))
        print(f"paid until now: {cents or 0} cents")


def pay(order: Order, idempotency_key: str) -> None:
    """Call the bank, which charges once for each key. If this raises, the task is retried."""
    print(f"order {order.id}: {order.cents} cents for a {order.article}")
