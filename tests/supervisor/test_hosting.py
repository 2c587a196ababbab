"""What an application's host needs: the main thread, container kills and error trackers."""

import json

import pytest

from supervisor.conftest import everywhere
from support.patience import eventually, lines

PRELUDE = """
import asyncio, json, os, signal, sqlite3, sys, threading, time
import mqlite

def note(event, name):
    with open("journal", "a") as file:
        file.write(f"{event} {name} {os.getpid()}\\n")
"""
MAIN_THREAD = """
app = mqlite.App(concurrency=1, retries=0)

@app.on_child_start
def connect():
    global connection
    connection = sqlite3.connect(":memory:")

@app.on_child_stop
def disconnect():
    connection.close()
    note("closed", "connection")

@app.task(name="query", queue="other")
def query():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    return connection.execute("SELECT 7").fetchone()[0]

@app.task(name="hang", timeout="300ms")
def hang():
    time.sleep(600)

@app.task(name="poll")
def poll():
    note("began", "poll")
    while not mqlite.current_task().canceled:
        time.sleep(0.01)
    note("canceled", "poll")
"""
TRACKED = """
import sentry_sdk
from opentelemetry.sdk.trace import TracerProvider, export
from mqlite.integrations import opentelemetry, sentry

class Events(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            job = event["contexts"]["mqlite"]["messaging.mqlite.job.id"]
            error = event["exception"]["values"][-1]["type"]
            with open("events", "a") as file:
                file.write(json.dumps([job, error, event["contexts"]["trace"]["trace_id"]]) + "\\n")

class Spans(export.SpanExporter):
    def export(self, spans):
        for span in spans:
            if span.name.startswith("process ") and not span.status.is_ok:
                note("span", span.attributes["messaging.mqlite.job.id"])

app = mqlite.App(concurrency=1, retries=0)

@app.on_child_start
def track():
    sentry_sdk.init(transport=Events(), integrations=[sentry.MqliteIntegration()],
                    default_integrations=False, traces_sample_rate=1, release="test")
    provider = TracerProvider()
    provider.add_span_processor(export.SimpleSpanProcessor(Spans()))
    opentelemetry.instrument(provider)

@app.task(name="late", timeout="300ms")
def late():
    while not mqlite.current_task().canceled:
        time.sleep(0.01)

@app.task(name="late-error", timeout="300ms")
def late_error():
    late()
    raise TimeoutError

@app.task(name="async", timeout="300ms")
async def wait():
    await asyncio.sleep(600)

@app.task(name="reject")
def reject():
    raise mqlite.Reject("no")

@app.task(name="interrupt")
def interrupt():
    raise KeyboardInterrupt

app.task(name="hang", timeout="300ms")(lambda: time.sleep(600))
app.task(name="crash")(lambda: os._exit(3))
app.task(name="exit")(lambda: sys.exit(3))
app.task(name="large")(lambda: "x" * 2**20)
app.task(name="snooze", queue="other")(lambda: mqlite.Snooze(0))
app.task(name="retry", queue="other", retries=5)(lambda: mqlite.Retry("1ms"))
app.task(name="error", queue="other", retries=5, backoff="1ms")(lambda: 1 / 0)
app.task(name="raise")(lambda: 1 / 0)
app.task(name="long")(lambda: note("began", "long") or time.sleep(600))

@app.task(name="frozen")
def frozen():
    note("began", "frozen")
    os.kill(os.getpid(), signal.SIGSTOP)
"""
SLOW_START = """
app = mqlite.App()
app.task(name="quick")(lambda: None)

@app.on_child_start
def connect():
    note("starting", "child")
    time.sleep(1)

@app.on_child_stop
def disconnect():
    note("stopped", "child")
"""
TRACE_ID = "ab" * 16


def start(site, source, *flags):
    (site.folder / "shop.py").write_text(PRELUDE + source)
    for queue in ("default", "other"):
        site.mq.create_queue(queue)
    return site.start(*flags, app="shop:app")


def call(site, task, queue="default", id=None):
    properties = {"sentry-trace": f"{TRACE_ID}-{'cd' * 8}-1"}
    return site.mq.enqueue(queue, "{}", subject=task, id=id or task, properties=properties).id


def test_a_stopping_worker_lets_a_child_finish_its_start(site):
    worker = start(site, SLOW_START, "--max-jobs-per-child", "1")
    site.finished(call(site, "quick"))
    replacement = site.until("starting", "child", times=2)
    assert site.stop(worker) == 0
    assert replacement in site.pids("stopped", "child")


@pytest.mark.realtime
def test_serial_tasks_run_on_the_main_thread_and_can_be_stopped(site):
    worker = start(site, MAIN_THREAD)
    assert "timed out" in site.finished(call(site, "hang")).error
    assert site.mq.attempts("hang")[0].location.endswith("in hang")
    site.until("began", call(site, "poll"))
    site.mq.cancel_job("poll")
    site.until("canceled", "poll")
    job = site.finished(call(site, "query", "other"))
    assert job.state == "completed", job.error
    assert site.stop(worker) == 0
    assert site.names("closed") == ["connection"]


@pytest.mark.parametrize("in_process", [False, True])
@pytest.mark.realtime
def test_each_failed_job_is_one_event_and_one_failed_span(site, in_process):
    expected = dict.fromkeys(["hang", "late", "late-error"], "TimeoutError")
    expected |= {"async": "CancelledError", "raise": "ZeroDivisionError"}
    expected |= {"large": "Reject", "reject": "Reject"}
    if not in_process:
        expected |= {
            "interrupt": "KeyboardInterrupt",
            "crash": "WorkerCrashed",
            "exit": "SystemExit",
        }
    worker = start(site, TRACKED, "--drain-timeout", "100ms", *["--in-process"] * in_process)
    for task in expected:
        assert site.finished(call(site, task)).state == "failed"
    eventually(lambda: len(lines(site.folder / "events")) >= len(expected))
    eventually(lambda: len(site.names("span")) >= len(expected))
    site.stop(worker)
    events = sorted(map(json.loads, lines(site.folder / "events")))
    assert events == sorted([*each, TRACE_ID] for each in expected.items())
    assert sorted(site.names("span")) == sorted(expected)


@pytest.mark.parametrize("flags", [[], ["--in-process"], ["--max-jobs-per-child", "1"]], ids=str)
def test_a_job_that_a_delivery_limit_ends_is_one_event(site, flags):
    worker = start(site, TRACKED, *flags)
    site.mq.create_queue("other", max_delivery_count=1, max_counts="deliveries")
    expected = {"error": "ZeroDivisionError", "retry": "Reject", "snooze": "Reject"}
    for task in expected:
        assert site.finished(call(site, task, "other")).state == "failed"
    eventually(lambda: len(lines(site.folder / "events")) >= len(expected))
    site.stop(worker)
    events = sorted(map(json.loads, lines(site.folder / "events")))
    assert events == [[*each, TRACE_ID] for each in expected.items()]
    assert "snooze" in site.names("span")


@pytest.mark.parametrize(
    ("task", "in_process"), [("long", False), ("frozen", False), ("long", True)]
)
@pytest.mark.realtime
def test_a_job_that_the_shutdown_fails_is_one_event_and_one_failed_span(site, task, in_process):
    worker = start(site, TRACKED, "--drain-timeout", "100ms", *["--in-process"] * in_process)
    site.until("began", call(site, task))
    site.stop(worker)
    assert "Interrupted" in site.finished(task).error
    assert [*map(json.loads, lines(site.folder / "events"))] == [[task, "Reject", TRACE_ID]]
    assert site.names("span") == [task]


@pytest.mark.realtime
def test_a_shutdown_waits_for_a_slow_tracer(site):
    source = TRACKED.replace(
        '            with open("events"',
        '            time.sleep(1.5)\n            with open("events"',
    )
    worker = start(site, source, "--drain-timeout", "100ms")
    site.until("began", call(site, "long"))
    site.stop(worker)
    assert len(lines(site.folder / "events")) == 1


@pytest.mark.parametrize("change", ["app.task(name='new', queue='new')(print)", "1 / 0"])
def test_a_shutdown_after_a_deploy_reports_its_failed_job_or_says_that_it_cannot(site, change):
    worker = start(site, TRACKED, "--drain-timeout", "100ms")
    site.until("began", call(site, "frozen"))
    (site.folder / "shop.py").write_text(PRELUDE + TRACKED + change)
    site.stop(worker)
    is_broken = change == "1 / 0"
    assert len(lines(site.folder / "events")) == (0 if is_broken else 1)
    assert ("no process could report a failure" in site.log) == is_broken


@everywhere
@pytest.mark.realtime
def test_jobs_are_kept_apart_only_after_two_lost_workers(site):
    site.mq.create_queue("q", max_delivery_count=10, lock_duration="3s")
    for name in "abc":
        site.enqueue("wait", name)
    for times in (1, 2):
        worker = site.start(concurrency=4)
        for name in "abc":
            site.until("began", name, times)
        worker.kill()
        worker.wait()
    eventually(lambda: all(len(site.mq.failures("q", seq)) == 2 for seq in (1, 2, 3)))
    site.start("--processes", "2")
    eventually(lambda: len(site.names("began")) >= 7)
    site.enqueue("return", "new")
    assert site.finished("new").state == "completed"
    eventually(lambda: site.mq.stats("q").locked == 1)
    assert len(site.names("began")) == 8
    site.open(*"abc")
    assert {(job.state, job.attempts) for job in map(site.finished, "abc")} == {("completed", 3)}
