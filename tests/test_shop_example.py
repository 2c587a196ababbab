"""examples/shop meets what a real site meets: crashes, repeated requests, odd values and pauses."""

import importlib
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest
from fastapi.testclient import TestClient

from mqlite import testing
from support.examples import EXAMPLES, fetched, processes_in, rows_of
from support.external import free_port
from support.patience import PATIENCE_S, eventually, lines

pytestmark = pytest.mark.slow

DYING_WORKER = """
import os
from pathlib import Path
from shop import jobs
from shop.jobs import app

def pay(order, key):
    is_first = not Path("bank").exists()
    with open("bank", "a") as bank:
        print(key, order.cents, file=bank)
    if is_first:
        os._exit(1)

jobs.pay = pay
"""


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def site(tmp_path):
    """Two real web processes."""
    with processes_in(tmp_path) as start:
        python = partial(start, sys.executable, "-m", PYTHONPATH=str(EXAMPLES))
        assert python("shop.prepare").wait(PATIENCE_S) == 0
        port = free_port()
        python("uvicorn", "shop.web:api", "--workers=2", f"--port={port}", "--no-access-log")
        eventually(lambda: is_listening(port))
        yield SimpleNamespace(
            python=python,
            port=port,
            orders=f"http://127.0.0.1:{port}/orders",
            rows=partial(rows_of, tmp_path / "shop.db"),
        )


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """The shop in this process, on the test clock."""
    monkeypatch.setenv("SHOP_DB", str(tmp_path / "shop.db"))
    monkeypatch.syspath_prepend(EXAMPLES)
    database, jobs, web = (
        importlib.import_module(f"shop.{x}") for x in ("database", "jobs", "web")
    )
    database.Base.metadata.create_all(database.engine)
    try:
        with testing.open_file(tmp_path / "shop.db") as mq, testing.open_app(jobs.app, mq):
            yield SimpleNamespace(jobs=jobs, app=jobs.app, web=TestClient(web.api))
    finally:
        database.engine.dispose()
        for name in [name for name in sys.modules if name.partition(".")[0] == "shop"]:
            del sys.modules[name]


def test_a_kill_after_the_payment_repeats_only_the_same_key_and_amount(site, tmp_path):
    (tmp_path / "dying.py").write_text(DYING_WORKER)
    fetched(f"{site.orders}?article=book&cents=1999", b"")
    worker = "mqlite", "worker", "dying:app", "--until-empty"
    site.python(*worker).communicate(timeout=PATIENCE_S)
    assert (lines(tmp_path / "bank"), site.rows("SELECT paid FROM orders")) == (
        ["order-1 1999"],
        [(0,)],
    )
    with pytest.raises(HTTPError, match="409") as refusal:
        fetched(f"{site.orders}/1?cents=5", b"", method="PUT")
    refusal.value.close()

    skip_backoff = "mqlite", "bulk", "retry", "--task=shop.jobs.charge", "--db=shop.db"
    assert site.python(*skip_backoff).wait(PATIENCE_S) == 0
    site.python(*worker[:-1])
    eventually(lambda: site.rows("SELECT cents, paid FROM orders") == [(1999, 1)])
    assert lines(tmp_path / "bank") == ["order-1 1999"] * 2


def test_concurrent_submits_with_one_key_make_one_order_next_to_a_slow_client(site):
    def submit(number):
        return fetched(f"{site.orders}?article=book&cents=1999&key=form-{number // 4}", b"")

    with socket.create_connection(("127.0.0.1", site.port)) as slow, ThreadPoolExecutor(4) as pool:
        head = (
            "POST /orders?article=pen&cents=1 HTTP/1.1\r\nHost: shop\r\nContent-Length: 9\r\n\r\n"
        )
        slow.sendall(head.encode())
        numbers = [*pool.map(submit, range(80))]
    assert [len({*numbers[first : first + 4]}) for first in range(0, 80, 4)] == [1] * 20
    assert site.rows("SELECT count(*) FROM orders WHERE article = 'book'") == [(20,)]


def test_an_amount_changes_only_until_the_bank_is_called(shop, monkeypatch):
    def correct(cents):
        return shop.web.put(f"/orders/1?cents={cents}").status_code

    during_the_call = []
    monkeypatch.setattr(
        shop.jobs, "pay", lambda o, _: during_the_call.append((o.cents, correct(3)))
    )
    shop.web.post("/orders?article=book&cents=1")
    assert correct(2) == 200
    testing.work(shop.app)
    assert (during_the_call, correct(4)) == ([(2, 409)], 409)


def test_odd_requests_are_refused_and_leave_no_job(shop):
    assert shop.web.post("/orders?article=book&cents=1&key=a").status_code == 200
    assert shop.web.post("/orders?article=pen&cents=1&key=a").status_code == 409
    for cents in (2**63 - 1, -(2**70), "1.5", ""):
        assert shop.web.post(f"/orders?article=pen&cents={cents}").status_code == 422
    assert shop.web.put("/orders/2?cents=1").status_code == 404
    assert testing.enqueued(shop.jobs.charge) == [{"number": 1}]


def test_a_backlog_survives_a_pause_of_days_and_an_outage_of_the_bank(shop, monkeypatch, capsys):
    for _ in range(50):
        shop.web.post("/orders", params={"article": "böök " * 200, "cents": 2})
    testing.later(shop.app, "10d")
    with monkeypatch.context() as patch:
        patch.setattr(shop.jobs, "pay", lambda *_: 1 / 0)
        for _ in range(5):
            testing.work(shop.app)
            testing.later(shop.app, "1h")
    testing.later(shop.app, "3d")
    assert shop.app.mq.retry_matching(state="failed", restore=True) == 50
    for _ in range(2):
        testing.work(shop.app)
        testing.later(shop.app, "8d")
    testing.work(shop.app)
    said = capsys.readouterr().out
    assert (said.count("2 cents for a"), said.count("how do you like it?")) == (50, 50)
    assert "paid until now: 100 cents" in said
