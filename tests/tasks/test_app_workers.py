"""Real workers of an app: subscribers next to its tasks, and declarations during a deploy."""

import os
import runpy
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

import mqlite
from mqlite import testing
from mqlite.types.controls import FailureHandler
from support.patience import PATIENCE_S, eventually, start

SOURCE = """
import pathlib, time
import mqlite

app = mqlite.App({location!r}, retries=0)

@app.task(name="alert")
def alert(job: mqlite.Job) -> None: ...

@app.task(name="report", {options})
def report() -> None:
    raise ValueError

@app.task(name="long")
def long() -> None:
    app.mq.publish("orders", json=1)
    app.mq.publish("orders", json=2)
    while not pathlib.Path("billed 2").exists():
        time.sleep(0.01)

@app.subscriber("orders", "billing")
def bill(order: int) -> None:
    pathlib.Path(f"billed {{order}}").touch()
"""
DECLARES = 'cron="0 3 29 2 *", on_failure=alert'


@pytest.fixture
def release(tmp_path):
    """Returns the app of a release, and a function that starts its worker."""

    def release(name, options=""):
        path = tmp_path / f"{name}.py"
        path.write_text(SOURCE.format(location=str(tmp_path / "q.db"), options=options))
        app = runpy.run_path(str(path))["app"]
        stack.callback(app.close)
        return app, lambda *flags: start(name, flags)

    def start(name, flags):
        command = [sys.executable, "-m", "mqlite", "worker", f"{name}:app", *flags]
        process = subprocess.Popen(command, cwd=tmp_path, start_new_session=True)
        stack.callback(process.wait)
        stack.callback(kill, process)
        return process

    def kill(process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    with ExitStack() as stack:
        yield release


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--in-process"], ["--max-running", "1", "--strict-order"]])
def test_a_long_task_does_not_delay_a_subscriber(release, flags):
    app, start = release("shop")
    jobs = [app.tasks["long"].enqueue() for _ in range(3)]
    assert start("--until-empty", *flags).wait(PATIENCE_S) == 0
    assert [job.status().state for job in jobs] == ["completed"] * 3
    assert app.mq.stats("billing").total == 0


def test_a_test_runs_the_subscribers_too(app):
    seen = []

    @app.subscriber("orders", "billing")
    def bill(order: int):
        seen.append(order)

    app.task(lambda: app.mq.publish("orders", json=7) and None, name="place").enqueue()
    testing.work(app)
    assert seen == [7]
    app.task(lambda: None, name="clash", queue="billing")
    with pytest.raises(mqlite.InvalidArgument, match="both a subscriber and a queue"):
        testing.work(app)


@pytest.mark.slow
def test_declarations_stay_while_a_live_worker_has_them(release):
    (app, start_with), (other, start_without) = release("a", DECLARES), release("b")

    declaring = start_with()
    eventually(app.mq.list_workers)
    other.prepare()
    start_without()
    eventually(lambda: len(app.mq.list_workers()) == 2)
    assert len(app.mq.list_schedules()) == 1
    app.tasks["report"].enqueue()
    eventually(lambda: app.mq.list_jobs(task="alert"))

    declaring.terminate()
    eventually(lambda: not app.mq.list_schedules())
    eventually(lambda: not app.mq.get_values([FailureHandler.key_of("report")]))


@pytest.mark.parametrize("has_task", [False, True])
@pytest.mark.parametrize("options", [{}, {"prefetch": 50}])
def test_a_subscriber_prefetches_only_on_request(has_task, options):
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        app, held = mqlite.App(mq), []
        if has_task:
            app.task(lambda: None, name="unused")

        @app.subscriber("orders", "billing", **options)
        def bill(order: int) -> None:
            held.append(len([m for m in mq.peek("billing", state="locked") if m.json() > order]))

        app.prepare()
        mq.publish_batch("orders", [str(number) for number in range(100)])
        running = start(app.run, handle_signals=False)
        eventually(lambda: len(held) == 100)
        app.stop()
        running.result(PATIENCE_S)
    assert (max(held) > 1) == bool(options)
    assert options or max(held) == 0
