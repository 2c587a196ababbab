"""`mqlite health` and the list of workers show whether a worker can run jobs."""

import os
import socket
import subprocess
import sys
import time

import psutil
import pytest

from mqlite.requests.activity import Heartbeat
from mqlite.supervisor.start_backoff import ChildStartBackoff
from mqlite.types.activity import WorkerReport
from supervisor.conftest import alive
from support.patience import eventually

HANGS = """
from application import *
workers.on_child_start(lambda: Path("hang").exists() and gate("start"))
"""


def command(site, *words):
    return subprocess.run(
        [sys.executable, "-m", "mqlite", *words],
        env=os.environ | site.environment,
        capture_output=True,
        text=True,
        check=False,
    )


def states(site):
    return [worker.state for worker in site.mq.list_workers()]


@pytest.mark.parametrize("store", ["file", "http"])
def test_a_worker_whose_children_fail_to_start_is_unhealthy_until_one_starts(site):
    site.mq.create_queue("q")
    site.start("--max-jobs-per-child", "1")
    eventually(lambda: states(site) == ["running"])
    (site.folder / "broken").touch()
    site.enqueue("return", "a")
    eventually(lambda: states(site) == ["dead"])
    health = command(site, "health")
    assert health.returncode == 1
    assert "this deploy is broken" in health.stderr
    (site.folder / "broken").unlink()
    eventually(lambda: states(site) == ["running"])
    assert command(site, "health").returncode == 0


def test_a_worker_whose_child_hangs_at_start_is_unhealthy_and_can_be_drained(site):
    site.mq.create_queue("q")
    (site.folder / "shop.py").write_text(HANGS)
    worker = site.start("--max-jobs-per-child", "1", app="shop:workers")
    eventually(lambda: states(site) == ["running"])
    (site.folder / "hang").touch()
    site.enqueue("return", "a")
    eventually(lambda: time.sleep(0.2) or states(site) == ["dead"])
    assert "no child process has started within" in command(site, "workers", "list").stdout
    assert command(site, "workers", "drain", "--all").returncode == 0
    eventually(lambda: worker.poll() == 0)


def test_an_application_that_starts_slowly_has_longer():
    watch = ChildStartBackoff(20_000)
    assert [bool(watch.check_start_problem(now)) for now in (0, 59_999, 60_000)] == [
        False,
        False,
        True,
    ]
    watch.record_ready()
    assert not watch.check_start_problem(70_000)


def test_a_killed_worker_fails_the_check_immediately(site):
    site.mq.create_queue("q")
    worker = site.start()
    eventually(lambda: states(site) == ["running"])
    assert command(site, "health").returncode == 0
    worker.kill()
    eventually(lambda: not alive(worker.pid))
    as_zombie = command(site, "health")
    worker.wait()
    for health in (as_zombie, command(site, "health")):
        assert health.returncode == 1
        assert "its process has ended" in health.stderr
    assert "workers=0" in command(site, "workers", "drain", "--all").stdout


@pytest.mark.parametrize("mark", ["", "another-container:1"])
def test_a_process_that_is_not_visible_is_not_reported_as_killed(site, mark):
    pid = max(psutil.pids()) + 100_000
    report = WorkerReport(id="w", host=socket.gethostname(), pid=pid, process_mark=mark)
    site.mq.do(Heartbeat(worker=report))
    assert command(site, "health").returncode == 0
