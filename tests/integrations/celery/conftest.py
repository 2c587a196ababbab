import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from kombu import pools

import mqlite
from mqlite.integrations.celery.database import close_databases
from support import postgres
from support.patience import PATIENCE_S

from .tasks import make_app

TOKEN = "celery-test-token"


class Site:
    """A database, a client application on it, and the Celery processes that a test starts."""

    def __init__(self, kind, folder, stack, **settings):
        self.folder, self._stack, self._settings = folder, stack, settings
        self.location = postgres.fresh_schema() if kind == "postgres" else str(folder / "jobs.db")
        self.mq = stack.enter_context(mqlite.open(self.location))
        self.url = (
            f"mqlite+{self.location}" if kind == "postgres" else f"mqlite+sqlite:///{self.location}"
        )
        if kind == "http":
            self.serve()
        stack.callback(close_databases)
        stack.callback(pools.reset)
        self.app = stack.enter_context(make_app(self.url, **settings))
        self._logs = []

    def serve(self):
        """Starts a broker, which the processes that start later use instead of the database."""
        served = self._stack.enter_context(self.mq.serving(tokens=[TOKEN]))
        self.url = "mqlite+" + served.replace("://", f"://{TOKEN}@")

    def task(self, name):
        return self.app.tasks[name]

    def queues(self):
        return [queue.name for queue in self.mq.list_queues()]

    def log(self):
        return "".join(path.read_text() for path in self._logs)

    def start(self, *arguments, **settings):
        self._logs.append(log := self.folder / f"celery{len(self._logs)}.log")
        path = [str(Path(__file__).parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])]
        environment = {
            name: value for name, value in os.environ.items() if "CELERY" not in name
        } | {
            "PYTHONPATH": os.pathsep.join(path),
            "TEST_CELERY_URL": self.url,
            "TEST_CELERY_SETTINGS": json.dumps(self._settings | settings),
        }
        command = [sys.executable, "-m", "celery", "-A", f"{__package__}.tasks", *arguments]
        with log.open("w") as output:
            process = subprocess.Popen(
                command, env=environment, cwd=self.folder, stdout=output, stderr=output
            )
        self._stack.callback(kill, process)
        return process

    def worker(self, *arguments, name="one", mingle=False, **settings):
        """A worker that is ready."""
        options = [
            "-n",
            f"{name}@test",
            "-c",
            "2",
            "-l",
            "INFO",
            *([] if mingle else ["--without-mingle"]),
        ]
        process = self.start("worker", *options, *arguments, **settings)
        until(lambda: "ready." in self._logs[-1].read_text() or process.poll() is not None)
        assert process.poll() is None, self.log()
        return process


def kill(process):
    """SIGKILL for a process and its children."""
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        parent.suspend()
        # Until the signal takes effect, the process can still create a child.
        until(lambda: parent.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE))
        for each in (*parent.children(recursive=True), parent):
            with suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()


def until(condition):
    give_up = time.monotonic() + PATIENCE_S
    while not (found := condition()):
        assert time.monotonic() < give_up, "it never happened"
        time.sleep(0.03)
    return found


@contextmanager
def open_site(kind, folder, **settings):
    with ExitStack() as stack:
        site = Site(kind, folder, stack, **settings)
        yield site
        print(site.log())


@pytest.fixture
def make_site(tmp_path):
    with ExitStack() as stack:
        yield lambda kind="file", **settings: stack.enter_context(
            open_site(kind, tmp_path, **settings)
        )
