"""Real `mqlite worker` processes on a file, on PostgreSQL or over HTTP."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

import mqlite
from support import postgres
from support.patience import PATIENCE_S, eventually, lines

everywhere = pytest.mark.parametrize("store", ["file", "postgres", "http"])


class Site:
    """A folder with the application, and its queue."""

    def __init__(self, folder, mq, environment):
        self.folder, self.mq, self.environment = folder, mq, environment
        self.workers = []
        shutil.copy(Path(__file__).with_name("application.py"), folder)

    def declare(self, queues, **settings):
        (self.folder / "settings.json").write_text(json.dumps({"queues": queues, **settings}))

    def start(self, *flags, app="application:workers", within=(), **options):
        """A worker; unless something is declared, for the queue `q` with these options."""
        if not (self.folder / "settings.json").exists():
            self.declare({"q": options})
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("MQLITE_")}
        with (self.folder / "log").open("a") as log:
            worker = subprocess.Popen(
                [*within, sys.executable, "-m", "mqlite", "worker", app, *flags],
                cwd=self.folder,
                env=inherited | self.environment,
                stdout=log,
                stderr=log,
            )
        self.workers.append(worker)
        return worker

    def move_settings_to_file(self, source, **settings):
        """Only the module `shop`, with this source, knows the queue: from the file `dotenv`."""
        (self.folder / "shop.py").write_text(source)
        self.write_settings(**(settings or self.environment))
        self.environment = {}

    def write_settings(self, **settings):
        (self.folder / "dotenv").write_text(json.dumps(settings))

    def enqueue(self, action, name, queue="q", **options):
        return self.mq.enqueue(queue, json=[action, name], id=name, **options)

    def finished(self, name):
        eventually(lambda: self.mq.get_job(name, wait="1s").finished)
        return self.mq.get_job(name)

    def journal(self):
        return [line.split() for line in lines(self.folder / "journal")]

    def names(self, event):
        return [name for each, name, _ in self.journal() if each == event]

    def pids(self, event, name):
        return [int(pid) for *said, pid in self.journal() if said == [event, name]]

    def until(self, event, name, times=1):
        """Returns the process that noted it."""
        eventually(lambda: len(self.pids(event, name)) >= times)
        return self.pids(event, name)[times - 1]

    def open(self, *names):
        for name in names:
            (self.folder / f"open-{name}").touch()

    @property
    def log(self):
        """A child writes the supervisor's records in the background, so they can appear after the
        event that they describe. Wait for a record with `eventually`, or stop the worker first."""
        return (self.folder / "log").read_text()

    def stop(self, worker):
        worker.terminate()
        return worker.wait(PATIENCE_S)

    def close(self):
        for worker in self.workers:
            worker.kill()
            worker.wait()
        for event, _, pid in self.journal():
            with suppress(psutil.Error):
                if event == "descendant" and psutil.Process(int(pid)).cwd() == str(self.folder):
                    psutil.Process(int(pid)).kill()
        if self.workers:
            print(self.log[-2500:])


def alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture
def store():
    return "file"


@pytest.fixture
def site(store, tmp_path):
    database = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(database))
        environment = {"MQLITE_DB": database, "MQLITE_ENDPOINT": ""}
        if store == "http":
            environment = {"MQLITE_ENDPOINT": stack.enter_context(mq.serving(tokens="off"))}
        site = Site(tmp_path, mq, environment)
        stack.callback(site.close)
        yield site
        site.close()
        site.workers.clear()
        assert mq.examine() == []
