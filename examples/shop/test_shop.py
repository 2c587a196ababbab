"""The tests of the shop.

cd examples
pytest shop
"""

from collections.abc import Iterator
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import create_engine

import mqlite
from mqlite.testing import later, open_app, work
from shop import jobs
from shop.database import Base, Order, Session
from shop.jobs import app
from shop.web import api


@pytest.fixture
def mq(file_mq: mqlite.Embedded, mq_path: Path) -> Iterator[mqlite.Embedded]:
    """The queue, with the shop's tables in the same file."""
    engine = create_engine(f"sqlite:///{mq_path}")
    mqlite.configure(engine)
    Session.configure(bind=engine)
    Base.metadata.create_all(engine)
    with open_app(app, file_mq):
        yield file_mq
    engine.dispose()


@pytest.fixture
def web(mq: mqlite.Embedded) -> TestClient:
    return TestClient(api)


def paid(order: int) -> bool:
    with Session() as session:
        return session.get_one(Order, order).paid


def test_an_order_is_paid_and_gets_a_reminder(
    web: TestClient, capsys: pytest.CaptureFixture[str]
) -> None:
    order = web.post("/orders?article=book&cents=1999").json()
    work(app)
    assert paid(order)
    capsys.readouterr()
    later(app, "7d")
    work(app)
    assert f"order {order}: how do you like it?" in capsys.readouterr().out


def test_a_failed_payment_is_retried(web: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    order = web.post("/orders?article=book&cents=1999").json()
    with monkeypatch.context() as patch:
        patch.setattr(jobs, "pay", lambda order, key: 1 / 0)
        assert work(app)["default"].abandoned == 1
    assert not paid(order)
    later(app, "15s")
    work(app)
    assert paid(order)


def test_a_failed_job_is_fixed_and_retried(web: TestClient) -> None:
    order = web.post("/orders?article=book&cents=0").json()
    work(app)
    [job] = app.mq.list_jobs(state="failed")
    assert "nothing to pay" in job.error
    web.put(f"/orders/{order}?cents=1999")
    app.get_job(job.id).retry()
    work(app)
    assert paid(order)
