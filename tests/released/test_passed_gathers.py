"""A workflow keeps the path that an earlier release has taken at a gather with a child's NaN.

Version 0.7.0 returned None for it, and 0.8.0 raised JobFailed.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import mqlite
from released.history import source_of
from support import postgres
from support.external import free_port, is_listening
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

FLOWS = """
import mqlite
app = mqlite.App(retries=0)

@app.task(name="mean")
def mean() -> float:
    return float("nan")

@app.task(name="report")
def report(then: str, has_fallback: bool = True):
    task = mqlite.current_task()
    try:
        [value] = task.gather("means", [mean.job()])
    except mqlite.JobFailed:
        if not has_fallback:
            raise
        value = task.step("estimate", lambda: "fallback")
    if then == "fail" and mqlite.__file__ != CURRENT:
        raise ConnectionError("the mail server is down")
    if then == "end":
        return task.step("mail", lambda: [value])
    if then != "fail":
        task.wait_signal("approved")
    if then == "gather":
        try:
            task.gather("more", [mean.job()])
        except mqlite.JobFailed:
            task.step("estimate more", lambda: None)
        else:
            return "the second NaN became None"
    task.sleep("replay", 0.01)
    return [value]
""".replace("CURRENT", repr(mqlite.__file__))


class Site:
    """A database that one release after another works on. None stands for this version."""

    def __init__(self, folder: Path, url: str, stack: ExitStack) -> None:
        (folder / "flows.py").write_text(FLOWS)
        self._folder, self._url = folder, url
        self._running = stack.enter_context(ExitStack())
        self.deploy("0.7.0")
        self.mq.create_queue("default", max_delivery_count=1_000_000)

    def deploy(self, release):
        """Stops everything, and migrates. `mq` is then a client of the release's broker."""
        self._running.close()
        self._release = release
        assert self._start("migrate").wait(PATIENCE_S) == 0
        port = free_port()
        self._start("serve", "--addr", f"127.0.0.1:{port}")
        eventually(lambda: is_listening(port))
        self._address = f"http://127.0.0.1:{port}"
        self.mq = self._running.enter_context(mqlite.connect(self._address))

    def _start(self, *arguments, broker=None):
        variables = {"MQLITE_ENDPOINT": broker} if broker else {"MQLITE_DB": self._url}
        variables |= {"PYTHONPATH": str(source_of(self._release)) if self._release else ""}
        environment = os.environ | variables | {"MQLITE_TOKENS": "off"}
        command = [sys.executable, "-m", "mqlite", *arguments]
        process = subprocess.Popen(command, cwd=self._folder, env=environment)
        self._running.enter_context(process)
        self._running.callback(process.kill)
        return process

    def work(self, through_broker=False):
        """Runs jobs until each has ended or waits for its signal."""
        broker = self._address if through_broker else None
        worker = self._start("worker", "flows:app", "--in-process", broker=broker)
        eventually(
            lambda: all(j.finished or j.awaited_signal for j in self.mq.list_jobs(limit=1000))
        )
        worker.terminate()
        worker.wait(PATIENCE_S)

    def enqueue(self, id_, then, **more):
        body = {"kwargs": {"then": then, **more}}
        return self.mq.enqueue("default", json=body, id=id_, subject="report").id

    def approve(self, *ids):
        for id_ in ids:
            self.mq.signal_job(id_, "approved")

    def results(self, *ids):
        return [job.error or job.result for job in map(self.mq.get_job, ids)]


@pytest.fixture(params=["file", "postgres"])
def site(request, tmp_path):
    url = postgres.fresh_schema() if request.param == "postgres" else str(tmp_path / "mq.db")
    with ExitStack() as stack:
        site = Site(tmp_path, url, stack)
        yield site
    with mqlite.open(url) as mq:
        assert mq.examine() == []


@pytest.mark.parametrize("through_broker", [False, True])
def test_what_0_7_has_passed_is_replayed_and_new_work_is_checked(site, through_broker):
    waiting = [site.enqueue(f"waiting {number}", "wait") for number in range(30)]
    for then in "gather", "fail", "end":
        site.enqueue(then, then)
    site.work()
    site.deploy(None)
    site.approve(*waiting, "gather")
    site.mq.retry_job("fail")
    site.mq.rerun_job("end", from_step="mail", id="rerun")
    new = [site.enqueue(f"new {number}", "wait") for number in range(30)]
    site.approve(*new)
    site.work(through_broker)
    assert site.results(*waiting, "gather", "fail", "rerun") == [[None]] * 33
    assert site.results(*new) == [["fallback"]] * 30
    assert not any(site.mq.get_job(id_).warning for id_ in waiting)


def test_a_job_that_0_8_0_has_failed_there_can_be_retried_and_its_fallbacks_stay(site):
    site.enqueue("failed", "wait", has_fallback=False)
    site.work()
    site.deploy("0.8.0")
    site.approve("failed")
    for then in "wait", "end":
        site.enqueue(then, then)
    site.work()
    site.deploy(None)
    assert "not of its return type" in site.mq.get_job("failed").error
    site.mq.retry_job("failed")
    site.approve("wait")
    site.mq.rerun_job("end", from_step="mail", id="rerun")
    site.work()
    assert site.results("failed", "wait", "rerun") == [[None], ["fallback"], ["fallback"]]


def test_the_child_itself_still_reports_its_mismatch(site):
    site.enqueue("wait", "wait")
    site.work()
    site.deploy(None)
    [child] = site.mq.list_jobs(state="completed")
    assert site.mq.get_job(child.id).result_mismatch
