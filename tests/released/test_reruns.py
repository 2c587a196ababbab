"""Workers of 0.5.0 run the jobs on both sides of a rerun."""

import os
import subprocess
import sys

import pytest

import mqlite
from released.test_rollback import source_of
from support import postgres
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

SHOP = """
import mqlite
app = mqlite.App()

def decline():
    raise ConnectionError(mqlite.current_task().id)

@app.task(name="double")
def double(number: int) -> list:
    return [2 * number, mqlite.current_task().id]

@app.task(name="order", retries=0)
def order(address: str, /) -> list:
    task = mqlite.current_task()
    try:
        task.step("card", decline)
    except ConnectionError as error:
        payment = task.step("invoice", lambda: task.id), str(error)
    parts = task.gather("parts", [double.job(1)])
    if task.restore("done"):
        return []
    shipped = task.step("ship", lambda: address)
    task.checkpoint("done", True)
    return [payment, parts, shipped]
"""


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_an_older_worker_runs_the_original_and_its_rerun(store, tmp_path):
    url = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    (tmp_path / "shop.py").write_text(SHOP)
    environment = os.environ | {"MQLITE_DB": url, "PYTHONPATH": str(source_of("0.5.0"))}
    command = [sys.executable, "-m", "mqlite", "worker", "shop:app", "--in-process"]
    with mqlite.open(url) as mq, subprocess.Popen(command, cwd=tmp_path, env=environment) as worker:
        try:
            mq.create_queue("default", max_delivery_count=1_000_000)
            mq.enqueue("default", '{"args":["Bern"]}', id="old", subject="order")
            payment, parts, _ = mq.wait_job("old", timeout=PATIENCE_S)
            assert payment == ["old", "old"]
            mq.rerun_job("old", from_step="ship", kwargs={"address": "Basel"}, id="new")
            assert mq.wait_job("new", timeout=PATIENCE_S) == [payment, parts, "Basel"]
        finally:
            worker.kill()
        for name in ("old", "new"):
            show = [sys.executable, "-m", "mqlite", "jobs", "show", name]
            shown = subprocess.check_output(show, env=environment, text=True, timeout=PATIENCE_S)
            assert "invoice" in shown
        assert mq.examine() == []
