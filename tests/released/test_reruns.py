"""Reruns next to the workers and brokers of earlier releases."""

import os
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

import mqlite
from mqlite import testing
from released.test_additions import rows
from released.test_rollback import source_of
from support import postgres
from support.external import free_port
from support.patience import PATIENCE_S, eventually, start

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


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_tasks_and_reruns_work_through_a_0_6_broker(store, tmp_path):
    url = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    address, app = f"127.0.0.1:{free_port()}", mqlite.App()

    @app.task(unique=True)
    def speak(text: str) -> None:
        mqlite.current_task().step("speak", mqlite.current_task().emit, text)

    environment = os.environ | {
        "MQLITE_DB": url,
        "MQLITE_TOKENS": "off",
        "PYTHONPATH": str(source_of("0.6.0")),
    }
    command = [sys.executable, "-m", "mqlite", "serve", "--addr", address]
    with mqlite.open(url) as mq, mqlite.connect(f"http://{address}") as old:
        with testing.open_app(app, mq):
            speak.using(id="kept", keep_workflow=True).enqueue("x" * 5000).result()
        with subprocess.Popen(command, env=environment) as broker, ExitStack() as stack:
            stack.callback(broker.kill)
            eventually(lambda: responds(old))
            remote = mqlite.App(old)
            task = remote.task(speak.function, unique=True)
            stack.callback(start(remote.run, handle_signals=False).result)
            stack.callback(remote.stop)
            job = task.enqueue("hello")
            assert [(e.value, e.step) for e in job.events(timeout=PATIENCE_S)] == [("hello", "")]
            with pytest.warns(UserWarning, match="may stand for the old arguments"):
                job.rerun(kwargs={"text": "again"}).result(PATIENCE_S)
            for refused in (
                job.preview_rerun,
                lambda: job.rerun(keep="speak", kwargs={"text": ""}),
                lambda: job.rerun(resume=True),
                lambda: task.using(keep_workflow=True).enqueue(""),
            ):
                with pytest.raises(mqlite.Unsupported):
                    refused()
            assert old.delete_matching(job="kept") == 1
        mq.maintain()
        assert rows(url, "SELECT seq FROM mqlite_job_notes WHERE kind = 'workflow'") == []
        assert rows(url, "SELECT id FROM mqlite_event_steps") == []
        assert mq.examine() == []


def responds(client):
    with suppress(mqlite.Unavailable):
        return client.list_queues()


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_canceled_workflows_next_to_a_0_7_broker(store, tmp_path):
    url = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    address = f"127.0.0.1:{free_port()}"
    source = str(source_of("0.7.0"))
    environment = os.environ | {"MQLITE_DB": url, "MQLITE_TOKENS": "off", "PYTHONPATH": source}
    command = [sys.executable, "-m", "mqlite", "serve", "--addr", address]
    with (
        mqlite.open(url) as mq,
        mqlite.connect(f"http://{address}") as old,
        subprocess.Popen(command, env=environment) as broker,
        ExitStack() as stack,
    ):
        stack.callback(broker.kill)
        mq.create_queue("q")
        eventually(lambda: responds(old))
        for id_, canceler in ("old", old), ("deleted", mq), ("erased", mq):
            mq.enqueue("q", "x" * 100_000, id=id_, keep_workflow=True, properties={"t": id_})
            canceler.cancel_job(id_)
        with pytest.raises(mqlite.InvalidArgument, match=r"mqlite 0\.7.*resume=True"):
            mq.retry_job("old")
        assert len(rows(url, "SELECT seq FROM mqlite_finished")) == 2
        old.delete_matching(job="deleted")
        old.erase(properties={"t": "erased"})
        assert (
            rows(url, "SELECT seq FROM mqlite_finished UNION SELECT id FROM mqlite_payloads") == []
        )

        app = mqlite.App(old, retries=0)
        child = app.task(lambda: 7, name="child").using(id="0190a000-0000-7000-8000-000000000001")
        parent = app.task(lambda: mqlite.current_task().gather("all", [child.job()]), name="parent")
        stack.callback(start(app.run, handle_signals=False).result)
        stack.callback(app.stop)
        assert parent.enqueue().result(PATIENCE_S) == [7]
