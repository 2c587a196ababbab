"""A client acts on the fields of a broker's response, and not on its sentences."""

import subprocess
import sys

import pytest

import mqlite
from mqlite.engine.activity import bulk_actions
from mqlite.wire.responses import ErrorBody
from support.patience import PATIENCE_S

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


@pytest.mark.slow
def test_a_client_needs_none_of_the_brokers_sentences(tmp_path, monkeypatch):
    monkeypatch.setattr(bulk_actions, "JOBS_REMAIN_WARNING", "reworded")
    monkeypatch.setattr(ErrorBody, "from_error", lambda error: ErrorBody(error.code, "reworded"))
    with mqlite.open(tmp_path / "mq.db") as mq, mq.serving(tokens="off") as url:
        subprocess.run([sys.executable, "-c", CLIENT, url], timeout=2 * PATIENCE_S, check=True)
