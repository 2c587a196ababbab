"""A worker warns if the threads of its jobs would keep the first job's tenant."""

import os
import subprocess
import sys

import pytest

from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow

HAS_THE_SETTING = sys.version_info >= (3, 14)
SIMULATED_SETTING = """
import os, sys
class Flags:
    thread_inherit_context = int(os.environ["PYTHON_THREAD_INHERIT_CONTEXT"])
    __getattr__ = sys.flags.__getattribute__
sys.flags = Flags()
"""
APP = """
import sys, mqlite
app = mqlite.App("jobs.db", inherit_properties={names})
workers = mqlite.Workers()

@app.task(name="setting")
def setting():
    print("setting", sys.flags.thread_inherit_context)

@workers.worker("orders")
def order(message):
    print("setting", sys.flags.thread_inherit_context)

if __name__ == "__main__":
    app.mq.create_queue("orders")
    for _ in range(3):
        setting.enqueue()
        app.mq.send("orders", "a")
"""
WORKERS = {
    "children": "app:app --max-jobs-per-child 1",
    "in process": "app:app --in-process",
    "handlers": "app:workers --db jobs.db",
}


def work(folder, arguments, names, setting):
    """Returns the finished worker."""
    prelude = "" if HAS_THE_SETTING else SIMULATED_SETTING
    (folder / "app.py").write_text(prelude + APP.format(names=names))
    environment = os.environ | {"PYTHON_THREAD_INHERIT_CONTEXT": setting}
    options = {"cwd": folder, "env": environment, "timeout": PATIENCE_S, "check": True}
    subprocess.run([sys.executable, "app.py"], **options)
    command = [sys.executable, "-m", "mqlite", "worker", "--until-empty", *arguments.split()]
    return subprocess.run(command, capture_output=True, text=True, **options | {"check": False})


@pytest.mark.parametrize("worker", WORKERS)
def test_a_worker_refuses_to_start_and_names_the_variable(tmp_path, worker):
    done = work(tmp_path, WORKERS[worker], ["tenant"], "1")
    assert done.returncode
    assert "setting" not in done.stdout
    assert "'tenant'; start the worker with PYTHON_THREAD_INHERIT_CONTEXT=0" in done.stderr


@pytest.mark.parametrize(("names", "setting"), [([], "1"), (["tenant"], "0")])
def test_other_workers_start(tmp_path, names, setting):
    done = work(tmp_path, WORKERS["children"], names, setting)
    assert done.stdout.count(f"setting {setting}\n") == 3  # The worker leaves the setting alone.
    assert "WARN" not in done.stderr
