"""The shop's tables, which share one SQLite file with its jobs."""

import os

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import mqlite

PATH = os.environ.get("SHOP_DB", "shop.db")

engine = create_engine(f"sqlite:///{PATH}")
mqlite.configure(engine)
Session = sessionmaker(engine)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    article: Mapped[str]
    cents: Mapped[int]
    key: Mapped[str | None] = mapped_column(unique=True)
    amount_is_final: Mapped[bool] = mapped_column(default=False)
    paid: Mapped[bool] = mapped_column(default=False)
