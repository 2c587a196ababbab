"""`manage.py mqlite_worker`, with tasks that fork and a file that is locked."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from support.patience import PATIENCE_S, eventually

from .test_exits import stop_service

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["mqlite.integrations.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "mq.db"}}
TASKS = {"default": {"BACKEND": "mqlite.integrations.django.backend.MqliteBackend"}}
"""
TASKS = """
import os, subprocess, sys, threading
from mqlite.integrations.django.compat import base

@base.task
def thread_name():
    return threading.current_thread().name

@base.task
def fork(how):
    if not (pid := os.fork()):
        return sys.exit(0) if how == "exit" else "from the fork"
    os.waitpid(pid, 0)
    raise ValueError("from the task")

@base.task
def convert():
    subprocess.run(["sh", "-c", "test -e started || { touch started; exec sleep 60; }"], check=True)

@base.task
def fail():
    raise ValueError("from the task")
"""


@pytest.fixture
def manage(site):
    (site.folder / "settings.py").write_text(SETTINGS)
    (site.folder / "tasks.py").write_text(TASKS)

    def start(*words):
        with (site.folder / "log").open("a") as log:
            command = [sys.executable, "-m", "django", *words]
            environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
            process = subprocess.Popen(command, cwd=site.folder, env=environment, stderr=log)
        site.workers.append(process)
        return process

    assert start("migrate", "-v0").wait(PATIENCE_S) == 0
    return start


@pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="needs SIGHUP")
def test_sighup_stops_the_command_gracefully(site, manage):
    worker = manage("mqlite_worker")
    assert manage("shell", "-c", "import tasks; tasks.thread_name.enqueue()").wait(PATIENCE_S) == 0
    site.finished(site.mq.list_jobs()[0].id)
    worker.send_signal(signal.SIGHUP)
    assert worker.wait(PATIENCE_S) == 129
    assert "stopping after SIGHUP" in site.log


def test_the_fork_of_a_task_does_not_settle_its_job(site, manage):
    code = "import tasks; [tasks.fork.enqueue(how) for how in ('exit', 'return')]"
    assert manage("shell", "-c", code).wait(PATIENCE_S) == 0
    manage("mqlite_worker")
    errors = [site.finished(job.id).error for job in site.mq.list_jobs()]
    assert ["from the task" in error for error in errors] == [True, True]


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")
def test_a_task_whose_subprocess_dies_with_the_service_runs_again(site, manage):
    assert manage("shell", "-c", "import tasks; tasks.convert.enqueue()").wait(PATIENCE_S) == 0
    worker = manage("mqlite_worker")
    eventually((site.folder / "started").exists)
    stop_service(worker)
    assert manage("mqlite_worker", "--until-empty").wait(PATIENCE_S) == 0
    assert [job.state for job in site.mq.list_jobs()] == ["completed"]


def test_a_failed_task_is_one_error(site, manage):
    assert manage("shell", "-c", "import tasks; tasks.fail.enqueue()").wait(PATIENCE_S) == 0
    assert manage("mqlite_worker", "--until-empty").wait(PATIENCE_S) == 0
    assert site.log.count("ERROR") == 1


PERIODIC = """
from mqlite.integrations.django import task_options
from mqlite.integrations.django.compat import base

@base.task
@task_options(cron="0 6 * * *")
def digest(): ...
"""


def test_the_worker_names_a_periodic_task_that_no_module_imports(site, manage):
    (package := site.folder / "shop/tasks").mkdir(parents=True)
    (package / "__init__.py").write_text("from . import imported")
    (package / "imported.py").write_text(PERIODIC)
    (package / "forgotten.py").write_text(f"{PERIODIC}\nraise SystemExit")
    (package / "broken.py").write_text("def (")
    with (site.folder / "settings.py").open("a") as file:
        file.write('INSTALLED_APPS += ["shop"]')
    assert manage("mqlite_worker", "--until-empty").wait(PATIENCE_S) == 0
    assert [each.name for each in site.mq.list_schedules()] == ["shop.tasks.imported.digest"]
    assert site.log.count("has no schedule") == site.log.count("shop.tasks.forgotten.digest") == 1


def test_a_worker_starts_while_the_file_is_locked(site, manage):
    with closing(sqlite3.connect(site.folder / "mq.db", isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        manage("mqlite_worker")
        eventually(lambda: "working on default" in site.log)


def test_two_queues_share_the_main_thread_with_max_running(site, manage):
    with (site.folder / "settings.py").open("a") as file:
        file.write('TASKS["default"]["QUEUES"] = ["default", "mail"]')
    assert manage("mqlite_worker", "--until-empty").wait(PATIENCE_S) == 0
    job = site.mq.enqueue("mail", subject="tasks.thread_name")
    assert manage("mqlite_worker", "--until-empty", "--max-running=1").wait(PATIENCE_S) == 0
    assert site.finished(job.id).result["return_value"] == "MainThread"
    assert site.log.count("needs --max-running 1") == 1


STREAM_WITHOUT_ISATTY = """
import sys
class ToFile:
    def write(self, text):
        with open("printed", "a") as file:
            return file.write(text)
    def flush(self):
        pass
sys.stdout = sys.stderr = ToFile()
"""


def test_the_worker_runs_if_the_settings_have_replaced_the_standard_streams(site, manage):
    assert manage("shell", "-c", "import tasks; tasks.thread_name.enqueue()").wait(PATIENCE_S) == 0
    with (site.folder / "settings.py").open("a") as file:
        file.write(STREAM_WITHOUT_ISATTY)
    assert manage("mqlite_worker", "--until-empty").wait(PATIENCE_S) == 0
    assert [job.state for job in site.mq.list_jobs()] == ["completed"]


def test_the_worker_leaves_an_excluded_queue_to_others(site, manage):
    with (site.folder / "settings.py").open("a") as file:
        file.write('TASKS["default"]["QUEUES"] = ["default", "mail", "video"]')
    assert manage("migrate", "-v0").wait(PATIENCE_S) == 0
    code = "import tasks; [tasks.thread_name.using(queue_name=q).enqueue() for q in ('default', 'mail', 'video')]"
    assert manage("shell", "-c", code).wait(PATIENCE_S) == 0
    flags = ("--until-empty", "--exclude-queue", "video", "--exclude-queue", "default")
    assert manage("mqlite_worker", *flags).wait(PATIENCE_S) == 0
    assert [job.queue for job in site.mq.list_jobs() if job.finished] == ["mail"]
