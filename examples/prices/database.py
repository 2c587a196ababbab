"""The prices, which share a database with the queue.

For PostgreSQL, set PRICES_URL=postgresql+psycopg://user:password@host/database.
"""

import os
from typing import Any

from sqlalchemy import create_engine, text

import mqlite

URL = os.environ.get("PRICES_URL", "sqlite:///prices.db")
SCHEMA = "CREATE TABLE IF NOT EXISTS prices (id BIGINT PRIMARY KEY, name TEXT, cents BIGINT)"
UPSERT = text(
    "INSERT INTO prices VALUES (:id, :name, :cents)"
    " ON CONFLICT (id) DO UPDATE SET name = :name, cents = :cents"
)
Price = dict[str, Any]

app = mqlite.App(URL)
engine = create_engine(URL, pool_pre_ping=True)  # replaces connections after a restart
mqlite.configure(engine)


def save(id: int, name: str, cents: int) -> None:
    with engine.begin() as connection:
        connection.execute(UPSERT, {"id": id, "name": name, "cents": cents})
        mqlite.outbox(connection).publish("price-changes", json={"id": id})


def load(id: int) -> Price | None:
    with engine.connect() as connection:
        row = connection.execute(text("SELECT * FROM prices WHERE id = :id"), {"id": id}).first()
        return row._asdict() if row else None


def load_all() -> list[Price]:
    with engine.connect() as connection:
        return [row._asdict() for row in connection.execute(text("SELECT * FROM prices"))]
