"""The publisher. Its orders and the queue share `shop.db`.

cd examples
python -m orders.prepare shop.db
python -m orders.shop place ada 1999 EUR
python -m orders.shop ship 1
python -m orders.shop cancel 1
"""

import sqlite3
import sys
from contextlib import closing

import mqlite
from orders.events import Event, OrderCanceled, OrderPlaced, OrderShipped

SCHEMA = "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer, state)"


def connect() -> sqlite3.Connection:
    connection = sqlite3.connect("shop.db")
    mqlite.configure(connection)
    connection.execute(SCHEMA)
    return connection


def announce(connection: sqlite3.Connection, event: Event) -> None:
    subject = str(event.__struct_config__.tag)
    mqlite.outbox(connection).publish(
        "orders", json=event, subject=subject, group_id=event.customer
    )


def place(customer: str, cents: int, currency: str) -> int:
    with closing(connect()) as connection, connection:
        insert = "INSERT INTO orders (customer, state) VALUES (?, 'placed') RETURNING id"
        [(order,)] = connection.execute(insert, (customer,))
        announce(connection, OrderPlaced(order, customer, cents, currency))
    return int(order)


def finish(order: int, event_class: type[OrderCanceled | OrderShipped]) -> None:
    state = "canceled" if event_class is OrderCanceled else "shipped"
    with closing(connect()) as connection, connection:
        [(customer,)] = connection.execute("SELECT customer FROM orders WHERE id = ?", (order,))
        update = "UPDATE orders SET state = ? WHERE id = ? AND state != ?"
        if connection.execute(update, (state, order, state)).rowcount:  # a repeat changes nothing
            announce(connection, event_class(order, customer))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["place", customer, cents, currency]:
            print("order", place(customer, int(cents), currency))
        case ["cancel", order]:
            finish(int(order), OrderCanceled)
        case ["ship", order]:
            finish(int(order), OrderShipped)
        case _:
            sys.exit(__doc__)
