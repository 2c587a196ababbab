"""The upgrade finds the jobs that 0.11.0 has left waiting after a failure."""

import os
import subprocess
import sys

import pytest

import mqlite
from released import recordings
from released.history import source_of
from support import postgres
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

ORDERS = """
import logging, sys
import mqlite
from mqlite import testing

logging.disable()
app = mqlite.App()
app.task(name="deliver")(lambda: mqlite.current_task().wait_signal("arrived"))

@app.task(name="order", retries=5, backoff="1m")
def order(kind: str) -> None:
    task = mqlite.current_task()
    if kind == "fails after a wait":
        task.sleep("first", "5m")
    if task.attempt == 1 or kind == "fails again":
        raise ConnectionError("the bank is down")
    if kind == "snoozes":
        raise mqlite.Snooze("7d")
    if kind == "gathers":
        task.gather("parcels", [mqlite.job("default", json={}, subject="deliver")])
    task.sleep("delivery", "7d") if kind == "sleeps" else task.wait_signal("approved")

with mqlite.open(sys.argv[1], clock=mqlite.ManualClock()) as mq, testing.open_app(app, mq):
    for kind in sys.argv[2:]:
        order.using(id=kind).enqueue(kind)
    testing.work(app)
    testing.later(app, "10m")
    testing.work(app)
    testing.later(app, "1s")
    mq.signal_job("resumed", "approved")
"""
RECOVERED = ["sleeps", "waits", "gathers", "snoozes", "resumed"]
FAILING = ["fails again", "fails after a wait"]


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_only_the_jobs_that_still_fail_are_selected(store, tmp_path):
    url = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    environment = os.environ | {"PYTHONPATH": str(source_of("0.11.0"))}
    command = [sys.executable, "-c", ORDERS, url, *RECOVERED, *FAILING]
    subprocess.run(command, env=environment, check=True, timeout=PATIENCE_S)
    recordings.migrate(url)
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        assert {job.id for job in mq.list_jobs() if job.awaits_retry} == {*FAILING}
        assert {job.id for job in mq.list_jobs() if job.error} == {*FAILING}
        [group] = mq.failure_groups(fresh=True)
        assert group.retrying == mq.delete_matching(group=group.id) == 2
        assert {job.id for job in mq.list_jobs(task="order")} == {*RECOVERED}
        assert mq.examine() == []
