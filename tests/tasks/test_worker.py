"""`mqlite worker module:app` as a real process, on a file, on PostgreSQL and over HTTP."""

import asyncio
import os
import runpy
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from decimal import Decimal

import pytest

import mqlite
from support import postgres
from support.patience import PATIENCE_S, eventually, start

SOURCE = """
import asyncio, os, threading, time
from decimal import Decimal
import mqlite

app = mqlite.App(LOCATION, backoff="10ms", unknown_wait="1h")
running, most, lock = 0, 0, threading.Lock()

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

@app.on_child_start
def started():
    note("started")

@app.around_job
def around(message):
    global running, most
    with lock:
        running += 1
        most = max(most, running)
    try:
        yield
    finally:
        with lock:
            running -= 1

@app.task(name="half")
async def half(n: int) -> Decimal:
    await mqlite.current_task().areport_progress(0.5)
    mqlite.current_task().report_progress(0.6)
    return Decimal(n) / 2

@app.task(name="flaky", retries=2)
def flaky() -> str:
    if mqlite.current_task().attempt < 3:
        raise OSError("down")
    return half.enqueue(1).id

@app.task(name="nap", queue="other")
def nap() -> int:
    time.sleep(0.02)
    return most

@app.task(name="hang", retries=0, timeout="100ms")
async def hang():
    await asyncio.sleep(3600)

@app.task(name="crash", retries=0)
def crash():
    note("crash")
    os._exit(9)

@app.task(name="wait")
def wait():
    mqlite.current_task().report_progress(0.1)
    while not mqlite.current_task().canceled:
        time.sleep(0.01)
    note("canceled")

@app.task(name="tick", every="1s")
def tick():
    note("tick")
"""


class Project:
    def __init__(self, folder, location, stack):
        self.folder, self.stack = folder, stack
        (folder / "jobs.py").write_text(f"LOCATION = {location!r}\n{SOURCE}")
        (folder / "notes").touch()
        self.app = runpy.run_path(str(folder / "jobs.py"))["app"]
        self.tasks = self.app.tasks
        stack.callback(self.app.close)

    def worker(self, *flags):
        command = [sys.executable, "-m", "mqlite", "worker", "jobs:app", *flags]
        process = subprocess.Popen(command, cwd=self.folder, start_new_session=True)
        self.stack.callback(process.wait)
        self.stack.callback(kill, process)
        return process

    def notes(self):
        return (self.folder / "notes").read_text().split()


def kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(params=["file", "postgres", "http"])
def project(request, tmp_path):
    with ExitStack() as stack:
        location = (
            postgres.fresh_schema() if request.param == "postgres" else str(tmp_path / "q.db")
        )
        if request.param == "http":
            location = stack.enter_context(
                stack.enter_context(mqlite.open(location)).serving(tokens="off")
            )
        yield Project(tmp_path, location, stack)


@pytest.mark.slow
def test_a_worker_runs_every_kind_of_task(project):
    app, tasks = project.app, project.tasks
    worker = project.worker("--concurrency", "2")
    eventually(lambda: "tick" in project.notes())
    assert tasks["half"].get_job(tasks["flaky"].enqueue().result(PATIENCE_S)).result(
        PATIENCE_S
    ) == Decimal("0.5")

    batch = app.enqueue_batch(
        job for _ in range(10) for job in (tasks["nap"].job(), tasks["half"].job(2))
    )
    assert max(job.result(PATIENCE_S) for job in batch) <= 2

    with pytest.raises(mqlite.JobFailed, match="TimeoutError"):
        tasks["hang"].enqueue().result(PATIENCE_S)
    waiting = tasks["wait"].enqueue()
    eventually(lambda: waiting.status().progress)
    waiting.cancel()
    eventually(lambda: "canceled" in project.notes())
    with pytest.raises(mqlite.JobFailed, match="WorkerCrashed"):
        tasks["crash"].enqueue().result(PATIENCE_S)
    assert tasks["half"].enqueue(4).result(PATIENCE_S) == 2
    assert project.notes().count("crash") == 1
    assert project.notes().count("started") >= 2
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0


@pytest.mark.slow
def test_a_new_task_waits_for_the_new_worker(project):
    old = project.worker()
    job = project.app.task(name="added", retries=0)(lambda: None).enqueue()
    eventually(lambda: job.status().state == "scheduled")
    old.terminate()
    old.wait(PATIENCE_S)
    with (project.folder / "jobs.py").open("a") as source:
        source.write("app.task(name='added', retries=0)(lambda: 7)")
    project.worker()
    assert (job.result(PATIENCE_S), job.status().attempts) == (7, 1)


@pytest.mark.slow
def test_without_a_location_the_workers_flags_choose_one(tmp_path):
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(":memory:"))
        url = stack.enter_context(mq.serving(tokens="off"))
        Project(tmp_path, None, stack).worker("--endpoint", url)
        eventually(mq.list_schedules)
        inner = mq.wait_job(mq.enqueue("default", subject="flaky"), timeout=PATIENCE_S)
        assert mq.wait_job(inner, timeout=PATIENCE_S) == "0.5"
    assert not (tmp_path / "mq.db").exists()


@pytest.mark.parametrize("is_async", [False, True])
def test_an_app_runs_in_the_callers_process(tmp_path, is_async):
    async def awaited(n):
        await asyncio.sleep(0)
        return n

    app = mqlite.App(tmp_path / "q.db")
    task = app.task(awaited if is_async else lambda n: n, name="t")
    job = task.enqueue(3)
    running = start(app.run, handle_signals=False)
    assert job.result(PATIENCE_S) == 3
    app.stop()
    assert running.result() is True
    app.close()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_an_app_that_was_used_before_a_fork_works_in_the_child(project):
    program = """
import asyncio, os
from jobs import half
half.enqueue(1), asyncio.run(half.aenqueue(2))
if not (child := os.fork()):
    half.enqueue(3), asyncio.run(half.aenqueue(4))
else:
    assert os.waitpid(child, 0)[1] == 0
    half.enqueue(5)
"""
    subprocess.run(
        [sys.executable, "-c", program], cwd=project.folder, check=True, timeout=PATIENCE_S
    )
    assert len(project.app.mq.list_jobs()) == 5
