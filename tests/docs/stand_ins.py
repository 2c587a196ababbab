"""The reader's own code, which the guides call without showing it: mail, payments and tables."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import requests
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import mqlite

DATABASE = "app.db"

_RESULTS = {
    "book_fee": "",
    "charge_card": "payment-{}",
    "read_book": "to be or not to be",
    "refund": "",
    "render_page": "",
    "send_invoice": "invoice-{}",
    "send_mail": "",
    "ship": "parcel-{}",
}
"""What each service returns, as a template of its first argument."""


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int] = mapped_column(server_default="0")
    approved: Mapped[bool | None]


class Http:
    """Responds with each of `statuses`, and then with 200."""

    def __init__(self) -> None:
        self.statuses: list[int] = []

    def get(self, url: str, timeout: float = 0) -> requests.Response:
        response = requests.Response()
        response.status_code = self.statuses.pop(0) if self.statuses else 200
        response.headers["Retry-After"], response._content = "30", b"a body"
        return response

    def post(self, url: str, **options: Any) -> requests.Response:
        return self.get(url)


def llm(prompt: str, max_tokens: int) -> SimpleNamespace:
    usage = SimpleNamespace(total_tokens=(len(prompt) + max_tokens) // 4)
    return SimpleNamespace(text="an answer", usage=usage)


def load_rows(name: str) -> int:
    if name == "b.csv":
        raise ValueError("line 7 has no amount")
    return 100


async def ask_model(prompt: str) -> str:
    return "an answer"


@contextmanager
def application() -> Iterator[dict[str, Any]]:
    """Yields the names for one page. `calls(name)` lists the first argument of each call of a
    service, and `broken[name] = error` makes the service raise."""
    calls: dict[str, list[Any]] = defaultdict(list)
    broken: dict[str, Exception] = {}

    def service(name: str) -> Callable[..., str]:
        def call(first: Any, *args: Any, **kwargs: Any) -> str:
            calls[name].append(first)
            if name in broken:
                raise broken[name]
            return _RESULTS[name].format(first)

        return call

    def list_files(*interval: Any) -> list[str]:
        if "list_files" in broken:
            raise broken["list_files"]
        return ["a.csv", "b.csv", "c.csv"]

    engine = create_engine(f"sqlite:///{DATABASE}")
    mqlite.configure(engine)
    Base.metadata.create_all(engine)
    try:
        yield {name: service(name) for name in _RESULTS} | {
            "Order": Order,
            "Session": sessionmaker(engine),
            "ask_model": ask_model,
            "broken": broken,
            "calls": calls.__getitem__,
            "http": Http(),
            "list_files": list_files,
            "llm": llm,
            "load_rows": load_rows,
        }
    finally:
        engine.dispose()
