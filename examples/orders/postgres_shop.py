"""The publisher on PostgreSQL. Its orders are in the schema `public`, and the queue in `mqlite`.

With a URL such as postgresql://shop@localhost/shop in SHOP_URL:

cd examples
python -m orders.prepare "$SHOP_URL?schema=mqlite"
python -m orders.postgres_shop "$SHOP_URL" ada 1999 EUR
"""

import sys

import psycopg

import mqlite
from orders.events import OrderPlaced

SCHEMA = "CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, customer text, state text)"


def place(url: str, customer: str, cents: int, currency: str) -> int:
    with psycopg.connect(url) as connection:  # commits at the end of the block
        connection.execute(SCHEMA)
        insert = "INSERT INTO orders (customer, state) VALUES (%s, 'placed') RETURNING id"
        [(order,)] = connection.execute(insert, (customer,))
        event = OrderPlaced(order, customer, cents, currency)
        mqlite.outbox(connection, schema="mqlite").publish(
            "orders", json=event, subject="order.placed", group_id=customer
        )
    return int(order)


if __name__ == "__main__":
    match sys.argv[1:]:
        case [url, customer, cents, currency]:
            print("order", place(url, customer, int(cents), currency))
        case _:
            sys.exit(__doc__)
