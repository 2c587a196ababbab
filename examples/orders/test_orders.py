"""The tests of the order system.

cd examples
pytest orders
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

import mqlite
from mqlite import testing
from orders import analytics, billing, mail, search, shop
from orders.database import transaction
from orders.events import OrderCanceled, OrderShipped
from orders.prepare import prepare

pytestmark = pytest.mark.mqlite(raise_errors=True)


@pytest.fixture
def mq(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[mqlite.Embedded]:
    monkeypatch.chdir(tmp_path)
    with testing.open_file("shop.db") as mq:
        prepare(mq)
        yield mq


def invoices() -> dict[int, str]:
    with transaction("billing.db", billing.SCHEMA) as database:
        return dict(database.execute("SELECT order_id, state FROM invoices"))


def test_a_cancellation_waits_for_its_order(
    mq: mqlite.Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    stuck = shop.place("ada", 1999, "CHF")
    shop.finish(stuck, OrderCanceled)
    other = shop.place("bob", 500, "EUR")
    testing.work(mq, billing.workers)
    assert invoices() == {other: "open"}

    monkeypatch.setattr(billing, "CURRENCIES", ["EUR", "CHF"])
    mq.redrive("billing")
    testing.work(mq, billing.workers)
    assert invoices() == {stuck: "void", other: "open"}


def test_a_mail_is_retried(mq: mqlite.Embedded, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.place("ada", 1999, "EUR")
    with monkeypatch.context() as patch:
        patch.setattr(mail, "send_mail", lambda customer, text: 1 / 0)
        assert testing.work(mq, mail.workers, raise_errors=False)["mail"].abandoned == 1
    testing.later(mq, "3s")
    assert testing.work(mq, mail.workers)["mail"].completed == 1


def test_only_analytics_gets_a_new_type_of_event(mq: mqlite.Embedded) -> None:
    shop.finish(shop.place("ada", 1999, "EUR"), OrderShipped)
    assert testing.work(mq, billing.workers)["billing"].completed == 1
    assert testing.work(mq, analytics.workers)["analytics"].completed == 2


def test_a_late_service_and_a_repair(mq: mqlite.Embedded) -> None:
    shop.place("ada", 1999, "EUR")
    assert testing.work(mq, search.workers)["search"].completed == 1

    testing.work(mq, analytics.workers)
    with transaction("analytics.db", analytics.SCHEMA) as database:
        database.execute("UPDATE events SET subject = 'wrong'")
    assert mq.replay("analytics", since="1h").count == 1
    testing.work(mq, analytics.workers)
    with transaction("analytics.db", analytics.SCHEMA) as database:
        assert database.execute("SELECT subject FROM events").fetchall() == [("order.placed",)]
