"""examples/orders meets what a real site meets: crashes, repeats, odd events and pauses."""

import importlib
import re
import shlex
import sys
from functools import partial
from types import SimpleNamespace

import pytest

import mqlite
from docs import pages
from mqlite import testing
from support.examples import EXAMPLES, processes_in, rows_of
from support.patience import PATIENCE_S, eventually, lines

pytestmark = pytest.mark.slow

DYING_SERVICE = """
import os
from pathlib import Path
from orders import mail
from orders.{0} import workers

def send_mail(customer, text):
    with open("mails", "a") as mails:
        print(text, file=mails)

mail.send_mail = send_mail

@workers.around_job
def die_after_the_first_effect(message):
    yield
    if not Path("died").exists():
        Path("died").touch()
        os._exit(1)
"""


@pytest.fixture
def orders(tmp_path, monkeypatch):
    """The example's modules, in this process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    names = "analytics", "billing", "events", "mail", "prepare", "shop"
    yield SimpleNamespace(**{name: importlib.import_module(f"orders.{name}") for name in names})
    for name in [name for name in sys.modules if name.partition(".")[0] == "orders"]:
        del sys.modules[name]


@pytest.fixture
def mq(orders):
    """The shop's file, on the test clock."""
    with testing.open_file("shop.db") as mq:
        orders.prepare.prepare(mq)
        yield mq


@pytest.fixture
def command(tmp_path):
    with processes_in(tmp_path) as start:
        yield partial(start, sys.executable, "-m", "mqlite", PYTHONPATH=str(EXAMPLES))


def work_through_a_kill(command, mq, service, folder, **variables):
    (folder / "dying.py").write_text(DYING_SERVICE.format(service))
    command("worker", "dying:workers", "--db=shop.db", **variables)
    eventually(lambda: (folder / "died").exists() and mq.stats(service).total == 0)


@pytest.mark.parametrize("service", ["billing", "analytics", "mail"])
def test_a_kill_after_the_effect_loses_nothing_and_repeats_only_a_mail(
    service, orders, command, tmp_path
):
    with mqlite.open("shop.db") as mq:
        orders.prepare.prepare(mq)
        orders.shop.place("ada", 1999, "EUR")
        mq.send("orders", "an event without an id")
        work_through_a_kill(command, mq, service, tmp_path)
    if service == "billing":
        assert rows_of("billing.db", "SELECT * FROM invoices") == [(1, 1999, "open")]
    elif service == "analytics":
        assert rows_of("analytics.db", "SELECT count(*) FROM events") == [(2,)]
    else:
        assert lines(tmp_path / "mails") == ["thank you for order 1"] * 2


@pytest.mark.parametrize("way", ["publish", "send"])
def test_a_killed_relay_publishes_once(way, command, tmp_path):
    with (
        mqlite.open(tmp_path / "shop.db") as mq,
        mqlite.open(":memory:") as broker,
        broker.serving(tokens=["mqk_x"]) as url,
    ):
        broker.subscribe("orders", "billing")
        mq.subscribe("orders", "relay")
        for _ in range(2):
            getattr(mq, way)("orders", "the same body", group_id="ada")
        work_through_a_kill(command, mq, "relay", tmp_path, BROKER_URL=url, SHOP_TOKEN="mqk_x")
        assert broker.stats("billing").total == 2


def test_a_repeated_cancel_is_one_event(orders, mq):
    order = orders.shop.place("ada", 1999, "EUR")
    for _ in range(2):
        orders.shop.finish(order, orders.events.OrderCanceled)
    assert [each.subject for each in mq.peek("analytics")] == ["order.placed", "order.canceled"]


def test_odd_events_are_recorded_and_stop_only_their_own_customer(orders, mq):
    for body in (b"", b"\xff", b"[]", b"[]"):
        mq.send("orders", body, subject="order.placed", group_id="eve")
    orders.shop.place("ada", 1999, "EUR")
    assert testing.work(mq, orders.analytics.workers)["analytics"].completed == 5
    assert rows_of("analytics.db", "SELECT count(*) FROM events") == [(5,)]
    testing.work(mq, orders.billing.workers)
    assert rows_of("billing.db", "SELECT * FROM invoices") == [(1, 1999, "open")]
    assert (mq.stats("billing").dead_lettered, mq.stats("billing").total) == (1, 4)


def test_the_guides_command_drops_one_event(orders, command):
    typed = re.search(r"mqlite (purge-dlq \w+ --seq) 12", pages.text("docs/operations.md"))[1]
    with mqlite.open("shop.db") as mq:
        orders.prepare.prepare(mq)
        for customer in ("ada", "bob"):
            orders.shop.place(customer, 500, "CHF")
        assert (
            command("worker", "orders.billing", "--db=shop.db", "--until-empty").wait(PATIENCE_S)
            == 0
        )
        ada, _ = mq.peek("billing", state="dead_lettered")
        words = [*shlex.split(typed), str(ada.seq_number)]
        assert command(*words, "--db=shop.db").wait(PATIENCE_S) == 0
        assert [each.group_id for each in mq.peek("billing")] == ["bob"]


def test_a_backlog_outlasts_the_topics_history(orders, mq, capsys):
    for number in range(500):
        order = orders.shop.place(f"customer {number % 40}", 100, "EUR" if number else "CHF")
        if number % 5 == 0:
            orders.shop.finish(order, orders.events.OrderCanceled)
    testing.later(mq, "20d")
    for service in (orders.billing, orders.analytics, orders.mail):
        testing.work(mq, service.workers)
    testing.later(mq, "20d")
    orders.billing.CURRENCIES.append("CHF")
    assert mq.redrive("billing").count == 1
    testing.work(mq, orders.billing.workers)
    states = rows_of("billing.db", "SELECT state, count(*) FROM invoices GROUP BY 1")
    assert states == [("open", 400), ("void", 100)]
    assert rows_of("analytics.db", "SELECT count(*) FROM events") == [(600,)]
    assert capsys.readouterr().out.count("thank you") == 500
