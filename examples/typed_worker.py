"""Message handlers with typed payloads, and a program that sends to them:

    export MQLITE_DB=file:./mq.db
    python -m examples.typed_worker
    mqlite worker examples.typed_worker:workers

A body that is not a valid `Order` is dead-lettered, with a description that names the field.
"""

import os
from dataclasses import dataclass

import msgspec

import mqlite

workers = mqlite.Workers()


class Order(msgspec.Struct):
    id: int
    articles: list[str]


@dataclass
class Mail:
    to: str
    text: str = ""


@workers.worker("orders", type=Order, concurrency=4)
def on_order(order: Order) -> None:
    print(f"order {order.id}: {', '.join(order.articles)}", flush=True)


@workers.worker("mails", type=Mail, retry_delay=lambda message: 2**message.delivery_count)
def on_mail(mail: Mail, message: mqlite.Delivery) -> None:
    print(f"mail {message.seq_number} to {mail.to}", flush=True)


def main() -> None:
    with mqlite.open(os.environ["MQLITE_DB"]) as mq:
        for name in ("orders", "mails"):
            # With `update=False`, a restart keeps a retry delay that an operator has changed.
            mq.create_queue(name, retry_initial_delay="10s", update=False)
        on_order.send(mq, Order(id=1, articles=["book", "pen"]))
        on_mail.send(mq, Mail(to="ada"), delay="1s")


if __name__ == "__main__":
    main()
