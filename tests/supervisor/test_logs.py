"""Every record of a worker goes through the application's logging, with the job that it is about."""

import json
import os
import signal

import pytest

from support.patience import PATIENCE_S, eventually, lines

SHOP = """
import logging, logging.config, os, mqlite
from application import gate, note
{setup}
app = mqlite.App(retries=1, backoff="1ms", concurrency=2)
log = logging.getLogger("shop")

@app.task(name="talk")
def talk() -> None:
    log.warning("plain")
    log.warning("own", extra=dict(queue="mine", requests=3))
    raise ValueError("no good")

@app.task(name="talk_async")
async def talk_async() -> None:
    log.warning("awaited")

@app.task(name="die")
def die() -> None:
    os._exit(9)
"""
TO_FILE = """
handler = logging.FileHandler("own")
handler.setFormatter(logging.Formatter("%(job_id)s %(message)s", defaults=dict(job_id="-")))
logging.getLogger({!r}).addHandler(handler)
"""
BY_DICT = """
logging.config.dictConfig(dict(
    version=1,
    formatters=dict(own={"format": "%(job_id)s %(message)s", "()": lambda format: logging.Formatter(format, defaults=dict(job_id="-"))}),
    handlers=dict(own={"class": "logging.FileHandler", "filename": "own", "formatter": "own"}),
    root=dict(level="INFO", handlers=["own"]),
))
"""


def start(site, setup, *flags, more=""):
    (site.folder / "shop.py").write_text(SHOP.format(setup=setup) + more)
    site.mq.create_queue("default", max_counts="failures")
    return site.start(*flags, app="shop:app")


def run(site, *tasks):
    for task in tasks:
        site.mq.enqueue("default", json={}, subject=task, id=task)
        site.finished(task)


def own(site):
    return "\n".join(lines(site.folder / "own"))


@pytest.mark.parametrize("setup", [TO_FILE.format("mqlite"), BY_DICT], ids=["parent", "dictConfig"])
def test_records_of_children_and_supervisor_reach_the_applications_handler(site, setup):
    start(site, setup)
    run(site, "talk", "die")
    for expected in (
        "- working on default",
        "talk started message 1",
        "talk abandoned message 1",
        "talk job failed: message 1",
        "- a process exited with code 9",
        "die job failed: message 2",
    ):
        eventually(lambda: expected in own(site))  # noqa: B023


def test_a_filter_drops_the_lines_of_jobs(site):
    drop = "logging.getLogger('mqlite.receiver').addFilter(lambda r: not hasattr(r, 'job_id'))"
    worker = start(site, drop)
    run(site, "talk")
    assert site.stop(worker) == 0
    assert "working on default" in site.log
    assert "job talk" not in site.log


@pytest.mark.parametrize(
    ("setup", "flags"), [("", ()), ("logging.basicConfig(level='INFO')", ("--in-process",))]
)
def test_json_has_the_job_also_in_a_tasks_own_lines(site, setup, flags):
    worker = start(site, setup, "--log-format", "json", "--output", "json", *flags)
    run(site, "talk", "talk_async")
    eventually(lambda: "job failed" in site.log)
    records = [*map(json.loads, lines(site.folder / "log"))]
    assert site.stop(worker) == 0

    def jobs(start):
        found = [each for each in records if each["msg"].startswith(start)]
        return [[each.get(k) for k in ("job_id", "task", "queue", "attempt")] for each in found]

    both = [["talk", "talk", "default", 1], ["talk", "talk", "default", 2]]
    assert jobs("plain") == jobs("started message 1") == both
    assert jobs("job failed") == both[1:]
    assert [job[2] for job in jobs("own")] == ["mine", "mine"]
    assert jobs("awaited") == [["talk_async", "talk_async", "default", 1]]
    assert jobs("working on")[0] == [None] * 4


def test_a_frozen_child_holds_up_no_record(site):
    hook = "app.on_child_start(lambda: note('start', 'child'))"
    worker = start(site, BY_DICT, "--processes", "2", more=hook)
    frozen = site.until("start", "child")
    site.until("start", "child", 2)
    eventually(lambda: "the database is" in own(site))
    os.kill(frozen, signal.SIGSTOP)
    worker.terminate()
    eventually(lambda: "stopping: waiting for 0" in own(site) + site.log)
    os.kill(frozen, signal.SIGCONT)
    assert worker.wait(PATIENCE_S) == 0


def test_without_a_child_records_go_to_standard_error(site):
    start(site, BY_DICT, "--max-jobs-per-child", "1")
    eventually(site.mq.list_workers)
    (site.folder / "broken").touch()
    run(site, "talk_async")
    eventually(lambda: "this deploy is broken" in site.log)


def test_a_skipped_run_of_a_periodic_task_is_logged(site):
    start(site, "", more="@app.task(name='slow', every='1s')\ndef slow():\n    gate('slow')")
    eventually(lambda: "skipped a run of schedule 'slow'" in site.log)
