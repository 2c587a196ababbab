"""Children are replaced, recycled and hooked into; workers survive deploys."""

import os
import signal
import sqlite3
from contextlib import closing
from importlib.util import find_spec

import pytest

from supervisor.conftest import alive, everywhere
from support import external
from support.patience import PATIENCE_S, eventually, lines


def test_a_child_is_replaced_after_its_jobs_whatever_they_leave_behind(site):
    site.declare({"q": {}}, hooks=True)
    site.mq.create_queue("q")
    names = [f"n{number}" for number in range(6)]
    for name in names:
        site.enqueue("leave-thread" if name == "n0" else "return", name)
    site.start("--max-jobs-per-child=2")
    assert {site.finished(name).attempts for name in names} == {1}
    pids = [site.until("began", name) for name in names]
    assert max(map(pids.count, pids)) == 2
    eventually(lambda: set(pids) <= set(site.pids("stop", "child")))
    eventually(lambda: not alive(pids[0]))


def test_a_leaking_child_is_replaced_and_a_job_over_the_memory_limit_fails(site):
    site.mq.create_queue("q", max_delivery_count=1)
    names = [f"n{number}" for number in range(8)]
    for name in names:
        site.enqueue("leak", name)
    site.enqueue("devour", "bad")
    site.start("--max-memory-per-child=150MB", "--grace=0")
    assert {site.finished(name).state for name in names} == {"completed"}
    assert len({site.until("began", name) for name in names}) > 1
    assert "of memory, and --max-memory-per-child is 150 MiB" in site.finished("bad").error


def test_a_job_is_not_killed_for_what_earlier_jobs_have_leaked(site):
    site.mq.create_queue("q", max_delivery_count=1)
    for action, name in ("leak", "a"), ("leak", "b"), ("leak", "c"), ("grow-and-wait", "long"):
        site.enqueue(action, name)
    site.start("--max-memory-per-child=165MB", "--grace=0")
    assert site.until("grew", "long") == site.until("began", "a")
    eventually(lambda: "it uses more than --max-memory-per-child" in site.log)
    site.open("long")
    assert site.finished("long").state == "completed"


@pytest.mark.parametrize(
    ("flag", "complaint"),
    [
        ("--max-memory-per-child=5MB", "is 5 MiB, but a process needs"),
        ("--max-memory-per-child=lots", "must be a size such as 500MB, got 'lots'"),
        ("--weight=q", "--weight must be queue=n"),
        ("--weight=other=2", "--weight names queue 'other'"),
        ("--strict-order", "require --max-running"),
        ("--grace=soon", "--grace"),
    ],
)
def test_a_bad_flag_is_a_one_line_error(site, flag, complaint):
    assert site.start(flag).wait(PATIENCE_S) == 1
    assert complaint in site.log
    assert site.log.count("\n") == 1


def test_children_that_fail_at_start_are_retried_with_backoff(site):
    site.mq.create_queue("q")
    site.enqueue("return", "a")
    site.start()
    site.finished("a")
    (site.folder / "broken").touch()
    os.kill(site.until("began", "a"), signal.SIGKILL)
    eventually(lambda: "retrying in 1 s: cannot import application: RuntimeError" in site.log)
    site.enqueue("return", "b")
    (site.folder / "broken").unlink()
    assert site.finished("b").attempts == 1


def test_children_that_cannot_reach_the_database_are_retried_without_backoff(site):
    site.declare({"q": {}}, outage=True)
    site.mq.create_queue("q")
    site.enqueue("return", "a")
    site.start()
    site.finished("a")
    (site.folder / "outage").touch()
    os.kill(site.until("began", "a"), signal.SIGKILL)
    eventually(lambda: site.log.count("failed to start") >= 2)
    (site.folder / "outage").unlink()
    site.enqueue("return", "b")
    assert site.finished("b").attempts == 1
    log = "\n".join(lines(site.folder / "log"))  # One read, because records may still arrive.
    assert log.count("retrying in 2 s") == log.count("failed to start")


def test_a_worker_starts_once_the_file_is_no_longer_locked(site):
    site.declare({}, cron="1m")
    with closing(sqlite3.connect(site.folder / "mq.db", isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        worker = site.start()
        eventually(lambda: "waiting to start" in site.log)
    eventually(lambda: "working on cron.nightly" in site.log)
    assert worker.poll() is None


def test_a_replacement_with_other_queues_restarts_the_worker(site):
    site.mq.create_queue("q")
    site.mq.create_queue("added")
    site.enqueue("return", "a")
    worker = site.start()
    site.finished("a")
    site.declare({"q": {}, "added": {}})
    os.kill(site.until("began", "a"), signal.SIGTERM)
    site.enqueue("return", "b", "added")
    assert site.finished("b").state == "completed"
    assert site.stop(worker) == 0


@everywhere
@pytest.mark.parametrize("others", [{}, {"other": {}}])
def test_a_worker_waits_for_its_queue(site, others):
    site.declare({"q": {}} | others)
    worker = site.start()
    for round_, name in enumerate("ab", 1):
        eventually(lambda n=round_: site.log.count("waiting for queue 'q', which does not") == n)
        site.mq.create_queue("q")
        site.enqueue("return", name)
        assert site.finished(name).state == "completed"
        site.mq.delete_queue("q")
    assert site.stop(worker) == 0


@pytest.mark.parametrize("flags", [(), ("--in-process",)])
def test_hooks_run_around_children_and_jobs(site, flags):
    site.declare({"q": {}}, hooks=True)
    site.mq.create_queue("q", max_delivery_count=1)
    for action in ("return", "raise", "stop"):
        site.enqueue(action, action)
    assert site.start(*flags).wait(PATIENCE_S) == 0
    assert [f"{event} {name}" for event, name, _ in site.journal()] == [
        "start child",
        *("began return", "ended return", "after return"),
        *("began raise", "saw-error raise"),
        *("began stop", "ended stop", "after stop"),
        "stop child",
    ]
    assert "q: completed=2 abandoned=1" in site.log


GEVENT = """
from gevent import monkey; monkey.patch_all()
import time, mqlite
workers, waiting = mqlite.Workers(), []

@workers.worker("q", concurrency=2)
def handle(message):
    waiting.append(message)
    while len(waiting) < 2:
        time.sleep(0.01)
"""


def test_a_module_that_patches_with_gevent(site):
    if not find_spec("gevent"):
        external.missing("gevent", "make test-slow")
    (site.folder / "green.py").write_text(GEVENT)
    site.mq.create_queue("q")
    worker = site.start(app="green:workers")
    for name in "ab":
        site.enqueue("return", name)
    assert [site.finished(name).state for name in "ab"] == ["completed"] * 2
    assert site.stop(worker) == 0


ONE_ATTEMPT = """
import asyncio, time, mqlite
app = mqlite.App()

@app.task(retries=0)
def charge():
    print("charging", flush=True)
    time.sleep(600)

@app.task(retries=0)
async def refund():
    print("refunding", flush=True)
    await asyncio.sleep(600)

if __name__ == "tasks":
    for task in (charge, refund):
        task.using(id=task.__name__).enqueue()
"""


def test_a_shutdown_does_not_release_a_task_with_one_attempt(site):
    (site.folder / "tasks.py").write_text(ONE_ATTEMPT)
    worker = site.start("--drain-timeout=0", "--concurrency=2", app="tasks:app")
    eventually(lambda: "charging" in site.log and "refunding" in site.log)
    assert site.stop(worker) == 1
    assert [site.finished(name).state for name in ("charge", "refund")] == ["failed"] * 2


STOPS_ITSELF = """
import mqlite
app = mqlite.App()

@app.task
def last():
    app.stop()

@app.on_child_start
def enqueue():
    last.using(id="last").enqueue()
"""


@pytest.mark.parametrize("flags", [(), ("--in-process",)])
def test_a_task_can_stop_the_worker_command(site, flags):
    (site.folder / "tasks.py").write_text(STOPS_ITSELF)
    assert site.start(*flags, app="tasks:app").wait(PATIENCE_S) == 0
    assert site.finished("last").state == "completed"


OWN_QUEUE = """
import os, mqlite
mq = mqlite.open({arguments})
mq.create_queue("q")
mq.send("q", "work")

@mq.worker("q")
def handle(message):
    print("ran", message.mq is mq, os.getpid(), flush=True)
    mq.workers.stop()
"""


@pytest.mark.parametrize(
    ("arguments", "supervised"),
    [("'own.db', dlq_max_age='1d'", True), ("':memory:'", False), ("'own.db', share=False", False)],
)
def test_a_module_with_its_own_queue(site, arguments, supervised):
    (site.folder / "own.py").write_text(OWN_QUEUE.format(arguments=arguments))
    worker = site.start(app="own:mq")
    assert worker.wait(PATIENCE_S) == 0
    assert "ran True" in site.log
    assert (f"ran True {worker.pid}" not in site.log) == supervised
