"""Reported costs next to 0.8.0."""

from contextlib import ExitStack

import pytest

import mqlite
from contract.test_quotas import add, used
from mqlite.requests.controls import ReportCost
from mqlite.runtime.single_warnings import process_warnings
from released import test_additions
from released.test_older_workers import start
from released.test_reruns import responds
from support.external import free_port
from support.patience import PATIENCE_S, eventually
from tasks.test_proxies import working

pytestmark = pytest.mark.slow
url = test_additions.url
PREVIOUS = """
import sys, mqlite
from mqlite.requests.activity import GetTimeline
assert not hasattr(mqlite.TaskContext, "report_cost")
with mqlite.open(sys.argv[1], clock=mqlite.ManualClock()) as mq:
    [message] = mq.receive("q")
    message.complete()
    assert (mq.get_job("1").cost, len(mq.do(GetTimeline(id="1")).attempts)) == (60, 2)
    assert (mq.list_limits()[0].quota_used, mq.examine()) == (70, [])
    mq.delete_matching(state="completed")
"""


def test_0_8_runs_a_job_that_has_a_report(url, tmp_path):
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        add(mq, "1", 60, count="starts")
        [message] = mq.receive("q")
        mq.do(ReportCost.for_message("q", message, 10))
        message.abandon()
    with start("0.8.0", tmp_path, {}, "-c", PREVIOUS, url) as process:
        assert process.wait(PATIENCE_S) == 0
    assert test_additions.rows(url, "SELECT * FROM mqlite_job_notes") == []


def test_a_broker_of_0_8_keeps_the_estimates_and_fails_no_job(tmp_path, caplog):
    process_warnings.reset()
    address = f"127.0.0.1:{free_port()}"
    with mqlite.open(path := str(tmp_path / "mq.db")) as mq:
        mq.create_queue("default")
    variables = {"MQLITE_DB": path, "MQLITE_TOKENS": "off"}
    app = mqlite.App(f"http://{address}")

    @app.task(limit=mqlite.limit("k", quota=100, per="1h", cost=40), retries=0)
    def call():
        mqlite.current_task().report_cost(1)

    with (
        start("0.8.0", tmp_path, variables, "-m", "mqlite", "serve", "--addr", address) as broker,
        mqlite.connect(f"http://{address}") as old,
        ExitStack() as stack,
    ):
        stack.callback(broker.kill)
        eventually(lambda: responds(old))
        with working(app, app):
            for _ in range(2):
                call.enqueue().result(PATIENCE_S)
        assert used(old) == 80
    assert caplog.text.count("until the broker is upgraded") == 1
