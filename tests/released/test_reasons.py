"""A client decides by fields and reasons. Version 0.7.0 sends and reads only sentences."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

import mqlite
from mqlite.engine.activity import bulk_actions
from mqlite.wire.responses import ErrorBody
from released.test_rollback import is_listening, source_of
from support.external import free_port
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

CLIENT = """
import sys, threading, mqlite, pytest

mq = mqlite.connect(sys.argv[1])
mq.create_queue("büro mail")
mq.subscribe("events", "audit")
mq.create_schedule("nightly", cron="@daily", job=mqlite.job("büro mail"))
for meant, call in {
    "büro mail": lambda: mq.send("büro mial", "x"),
    "events": lambda: mq.publish("evnets", "x"),
    "audit": lambda: mq.unsubscribe("events", "audti"),
    "nightly": lambda: mq.run_schedule("nigthly"),
}.items():
    with pytest.raises(mqlite.NotFound) as caught:
        call()
    assert str(caught.value).count(f"did you mean {meant!r}?") == 1, caught.value

# The first pass deletes nothing, so only the broker can say that a match has appeared behind it.
mq.create_queue("q")
for _ in range(6):
    mq.enqueue_batch(mqlite.job("q") for _ in range(1000))
reports = []

def enqueue_once(progress):
    if not reports:
        assert progress.cursor
        mq.enqueue("q", subject="late")
    reports.append(progress)

assert mq.delete_matching(expr='subject == "late"', until_empty=True, progress=enqueue_once) == 1

app = mqlite.App(mq)

@app.task(name="crawl", unique=True, retries=3)
def crawl():
    mqlite.current_task().gather("links", [crawl.job()])

job = crawl.enqueue()
worker = threading.Thread(target=app.run, daemon=True)
worker.start()
with pytest.raises(mqlite.JobFailed, match="InvalidArgument"):
    job.result()
assert job.status().attempts == 1
app.stop()
worker.join()
"""


def environment_of_0_7():
    return os.environ | {"PYTHONPATH": str(source_of("0.7.0")), "MQLITE_TOKENS": "off"}


def run_client(url, environment=None):
    command = [sys.executable, "-c", CLIENT, url]
    assert subprocess.run(command, env=environment, timeout=2 * PATIENCE_S).returncode == 0


@pytest.fixture
def broker_url(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq, mq.serving(tokens="off") as url:
        yield url


def test_this_client_understands_a_broker_of_0_7(tmp_path):
    port = free_port()
    arguments = ["serve", "--db", tmp_path / "mq.db", "--addr", f"127.0.0.1:{port}"]
    command = [sys.executable, "-m", "mqlite", *arguments]
    with subprocess.Popen(command, env=environment_of_0_7()) as broker, ExitStack() as stack:
        stack.callback(broker.kill)
        eventually(lambda: is_listening(port))
        run_client(f"http://127.0.0.1:{port}")


def test_a_client_of_0_7_understands_this_broker(broker_url):
    run_client(broker_url, environment_of_0_7())


def test_this_client_needs_none_of_this_brokers_sentences(broker_url, monkeypatch):
    monkeypatch.setattr(bulk_actions, "JOBS_REMAIN_WARNING", "reworded")
    monkeypatch.setattr(ErrorBody, "from_error", lambda error: ErrorBody(error.code, "reworded"))
    run_client(broker_url)
