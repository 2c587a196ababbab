"""pip replaces the package while a worker runs. Its later children then load the other version."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import mqlite
from released.history import PREVIOUS
from released.test_rollback import source_of
from support.patience import PATIENCE_S

TASKS = """
import os, time, mqlite
app = mqlite.App("jobs.db")

@app.task(name="work", timeout="3s", backoff="1ms")
def work(first_attempt: str) -> str:
    task = mqlite.current_task()
    if task.attempt == 1:
        if first_attempt == "crashes":
            os._exit(1)
        if first_attempt == "hangs":
            time.sleep(600)
        if first_attempt == "raises":
            raise ValueError("once")
    return task.step("locate", lambda: os.path.realpath(mqlite.__path__[0]))
"""
FLAGS = ("--max-jobs-per-child=1", "--concurrency=1", "--grace=100ms")


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
def test_a_worker_keeps_running_jobs(direction, tmp_path):
    packages = [(source_of(PREVIOUS) / "mqlite").resolve(), Path(mqlite.__path__[0]).resolve()]
    before, after = packages if direction == "upgrade" else reversed(packages)
    (tmp_path / "tasks.py").write_text(TASKS)
    (site := tmp_path / "site").mkdir()
    (site / "mqlite").symlink_to(before)
    with closing(mqlite.App(tmp_path / "jobs.db")) as app:
        work = app.task(name="work")(lambda first_attempt: None)

        def run(first_attempt):
            return Path(work.enqueue(first_attempt).result(timeout=PATIENCE_S))

        command = [sys.executable, "-m", "mqlite", "worker", "tasks", *FLAGS]
        environment = os.environ | {"PYTHONPATH": str(site)}
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as worker:
            try:
                assert run("returns") == before
                (site / "next").symlink_to(after)
                (site / "next").replace(site / "mqlite")
                run("returns")  # Its child may have started before the change.
                endings = ("crashes", "hangs", "raises", "returns")
                assert [run(each) for each in endings] == [after] * len(endings)
            finally:
                worker.terminate()
        assert worker.returncode == 0
