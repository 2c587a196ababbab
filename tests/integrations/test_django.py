"""Django's settings are for a whole process, so its tests have their own. They run on
`django.tasks` where Django has it, and on its backport on Python 3.11."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import conninfo_to_dict

import mqlite
from mqlite.types.controls import FailureHandler
from released import recordings
from released.history import PREVIOUS_FORMAT
from support import postgres
from support.databases import objects
from support.patience import PATIENCE_S, eventually, lines

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
SETTINGS = """
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "mqlite.integrations.django"]
TASKS = {
    "default": {
        "BACKEND": "mqlite.integrations.django.backend.MqliteBackend",
        "QUEUES": ["default", "mail"],
    }
}
"""
SAGA = """
from mqlite.integrations.django import task_options
from mqlite.integrations.django.compat import base
from tasks import refunds

@base.task
@task_options(strict_steps=True, retries=3, backoff="10ms")
def deliver():
    return refunds.deliver(["hangs", "raises"])
"""
REPEATABLE_READ = 3
APPS = {
    "early/__init__.py": "",
    "early/models.py": """
from django.db.models.signals import post_migrate
from mqlite.integrations.django.compat import base

@base.task
def index(): ...

def enqueue(**_):
    print("enqueued", index.enqueue().status)

post_migrate.connect(enqueue)
""",
    "commands/management/commands/migrate.py": """
from django.core.management.commands import migrate

class Command(migrate.Command):
    def handle(self, **options):
        print("the project's own command")
        super().handle(**options)
""",
}


def environment() -> dict[str, str]:
    tests = str(Path(__file__).parents[1])
    return os.environ | {"PYTHONPATH": tests, "DJANGO_SETTINGS_MODULE": "settings"}


def python(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *words]
    ran = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True)
    print(ran.stdout, ran.stderr)
    return ran


def manage(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return python(folder, "-m", "django", *words)


def write_settings(folder: Path, databases: dict[str, Any], more: str = "") -> None:
    (folder / "settings.py").write_text(f"{SETTINGS}DATABASES = {databases}\n{more}")


def run_cases(folder: Path, database: dict[str, Any], *flags: str) -> str:
    write_settings(folder, {"default": database})
    return manage(folder, "test", "--noinput", *flags, "integrations.django_cases").stderr


def on_postgresql(**options: Any) -> dict[str, Any]:
    server = conninfo_to_dict(postgres.server())
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": server.pop("dbname"),
        "PASSWORD": server.pop("password", "p&ss @/word"),
        "OPTIONS": server | {"assume_role": server["user"]} | options,
    }


def test_the_backend_on_a_file(tmp_path: Path) -> None:
    assert "\nOK\n" in run_cases(tmp_path, SQLITE | {"TEST": {"NAME": "test.db"}})
    assert not list(tmp_path.glob("test.db*"))


@pytest.mark.parametrize("database", ["file", pytest.param("postgres", marks=pytest.mark.slow)])
def test_steps_in_atomic_blocks(tmp_path: Path, database: str) -> None:
    file = SQLITE | {"TEST": {"NAME": "test.db"}}
    write_settings(tmp_path, {"default": file if database == "file" else on_postgresql()})
    assert "\nOK" in manage(tmp_path, "test", "--noinput", "integrations.django_step_cases").stderr


def test_inspectdb_leaves_out_the_queue(tmp_path: Path) -> None:
    write_settings(tmp_path, {"default": SQLITE})
    assert manage(tmp_path, "migrate").returncode == 0
    models = manage(tmp_path, "inspectdb").stdout
    assert ("auth_user" in models, "mqlite_" in models) == (True, False)


@pytest.mark.parametrize(("level", "lines"), [("warning", 0), ("info", 2)])
def test_djangos_lines_about_a_task_follow_the_log_level(tmp_path, level, lines):
    write_settings(tmp_path, {"default": SQLITE})
    assert manage(tmp_path, "migrate").returncode == 0
    enqueue = "from integrations.django_sqlite_cases import nothing; nothing.enqueue()"
    assert python(tmp_path, "-c", f"import django; django.setup(); {enqueue}").returncode == 0
    log = manage(tmp_path, "mqlite_worker", "--until-empty", "--log-level", level).stderr
    assert (log.count("Task id="), "INFO" in log) == (lines, bool(lines)), log


def test_psycopg2_is_refused_by_name(tmp_path: Path) -> None:
    pretend = "from django.db import connection; connection.Database.__name__ = 'psycopg2'"
    write_settings(tmp_path, {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "x"}})
    opening = "from mqlite.integrations.django.workers import default"
    assert "needs psycopg 3" in python(tmp_path, "-c", f"{pretend}; {opening}").stderr


def test_a_failed_enqueue_shows_no_password_in_its_frames(tmp_path):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "x", "PASSWORD": "swordfish"}
    write_settings(tmp_path, {"default": database | {"HOST": str(tmp_path)}})
    program = """
import django, traceback
django.setup()
from integrations.django_cases import note
try:
    note.enqueue()
except Exception as error:
    traceback.TracebackException.from_exception(error, capture_locals=True).print()
"""
    said = python(tmp_path, "-c", program).stderr
    assert ("OperationalError" in said, "swordfish" in said) == (True, False)


def test_the_backend_on_postgresql(tmp_path: Path) -> None:
    assert "\nOK\n" in run_cases(tmp_path, on_postgresql())


def test_transactions_and_loops_on_a_file(tmp_path: Path) -> None:
    databases = {
        "default": SQLITE | {"TEST": {"NAME": "test.db"}},
        "same_file": SQLITE | {"TEST": {"MIRROR": "default"}},
    }
    write_settings(tmp_path, databases)
    assert "\nOK\n" in manage(tmp_path, "test", "integrations.django_sqlite_cases").stderr


def test_interleavings_next_to_a_busy_worker_give_results_that_are_possible_without_mqlite(
    tmp_path: Path,
) -> None:
    options = {"timeout": PATIENCE_S, "init_command": "PRAGMA synchronous = OFF"}
    database = SQLITE | {"OPTIONS": options}
    write_settings(tmp_path, {"default": database, "plain": database | {"NAME": "plain.db"}})
    assert manage(tmp_path, "migrate").returncode == 0
    seeds = os.environ.get("MQLITE_TEST_SEEDS", "40")
    command = [sys.executable, "-m", "django", "mqlite_worker", "--in-process", "--log-level=error"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment()) as worker:
        try:
            ran = python(tmp_path, "-c", f"from integrations.differential import *; main({seeds})")
        finally:
            worker.kill()
    found = json.loads(ran.stdout)
    assert (found["impossible"], found["failed with"]) == ([], 0)


def test_a_strict_task_keeps_its_branch_after_a_kill_during_its_fallback(tmp_path: Path) -> None:
    more = "INSTALLED_APPS += ['shop']\n"
    more += "TASKS['default']['OPTIONS'] = {'QUEUE': {'lock_duration': '2s'}}\n"
    write_settings(tmp_path, {"default": SQLITE}, more)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(SAGA)
    assert manage(tmp_path, "migrate").returncode == 0
    prelude = "import django; django.setup(); from shop.tasks import deliver"
    job_id = python(tmp_path, "-c", f"{prelude}; print(deliver.enqueue().id)").stdout.strip()
    command = [sys.executable, "-m", "django", "mqlite_worker", "--in-process"]

    def kill_a_worker_once(condition: Callable[[], object]) -> None:
        with subprocess.Popen(command, cwd=tmp_path, env=environment()) as worker:
            try:
                eventually(condition)
            finally:
                worker.kill()

    kill_a_worker_once(lambda: "refund" in lines(tmp_path / "calls"))
    with mqlite.open(tmp_path / "site.db") as mq:
        kill_a_worker_once(lambda: mq.get_job(job_id).finished)
        assert mq.get_job(job_id).result["return_value"] == "refunded"
    assert lines(tmp_path / "calls") == ["ship"] + ["refund"] * 3


@pytest.mark.parametrize(("database", "place"), [("file", 0), ("postgres", 2)])
def test_migrate_creates_the_queue_first_and_check_notices_what_is_missing(
    tmp_path: Path, database: str, place: int
) -> None:
    more = "INSTALLED_APPS = ['early', 'mqlite.integrations.django']\n"
    more += f"INSTALLED_APPS.insert({place}, 'commands')\n"
    if database == "file":
        write_settings(tmp_path, {"default": SQLITE}, more)
    else:
        schema = postgres.fresh_schema().rpartition("=")[2]
        more += f"TASKS['default']['OPTIONS'] = {{'SCHEMA': '{schema}'}}"
        write_settings(tmp_path, {"default": on_postgresql(isolation_level=REPEATABLE_READ)}, more)
    for name, text in APPS.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    checked = manage(tmp_path, "migrate", "--check")
    assert (checked.returncode, "are missing" in checked.stderr) == (1, True)
    migrated = manage(tmp_path, "migrate")
    assert ("enqueued READY" in migrated.stdout, "the project's" in migrated.stdout) == (True, True)
    assert manage(tmp_path, "migrate", "--check").returncode == 0
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write("\nTASKS['default']['QUEUES'] += ['new']")
    assert manage(tmp_path, "migrate", "--check").returncode == 1


def test_only_migrate_upgrades_an_earlier_schema_on_postgresql(tmp_path: Path) -> None:
    more = "INSTALLED_APPS = ['mqlite.integrations.django']\n"
    more += "TASKS['default']['OPTIONS'] = {'SCHEMA': 'mqlite'}"
    with recordings.loaded(PREVIOUS_FORMAT, "postgres", tmp_path) as url:
        name = conninfo_to_dict(url.removesuffix("&schema=mqlite"))["dbname"]
        write_settings(tmp_path, {"default": on_postgresql() | {"NAME": name}}, more)
        before = objects(url)
        assert "out of date" in manage(tmp_path, "migrate", "--check").stderr
        refused = manage(tmp_path, "mqlite_worker", "--until-empty")
        assert (refused.returncode, "run `mqlite migrate`" in refused.stderr) == (1, True)
        assert objects(url) == before
        assert manage(tmp_path, "migrate").returncode == 0
        assert manage(tmp_path, "migrate", "--check").returncode == 0
        with mqlite.open(url) as mq:
            assert {"default", "mail", "orders"} <= {queue.name for queue in mq.list_queues()}


MANAGE = """
import multiprocessing, sys, tempfile, os
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    tempfile.tempdir = os.getcwd()
    multiprocessing.set_start_method(sys.argv.pop(1))
    execute_from_command_line(sys.argv)
"""


@pytest.mark.parametrize(
    ("database", "method", "processes"),
    [
        ("memory", "spawn", 1),
        ("memory", "fork", 2),
        ("memory", "spawn", 2),
        ("file", "spawn", 2),
        ("postgres", "spawn", 1),
    ],
)
def test_a_project_tests_its_tasks_without_further_settings(tmp_path, database, method, processes):
    default = on_postgresql() if database == "postgres" else SQLITE
    named = {} if database == "memory" else {"TEST": {"NAME": "test_runner"}}
    replica = default | {"TEST": {"MIRROR": "default"}}
    write_settings(tmp_path, {"default": default | named, "replica": replica})
    (tmp_path / "manage.py").write_text(MANAGE)
    cases = "integrations.django_runner_cases"
    said = python(tmp_path, "manage.py", method, "test", cases, f"--parallel={processes}").stderr
    assert ("Ran 12 tests" in said, "\nOK\n" in said, "maintenance" in said) == (True, True, False)
    assert {each.name for each in tmp_path.iterdir()} <= {"manage.py", "settings.py", "__pycache__"}


@pytest.mark.parametrize(("store", "processes"), [("file", 1), ("postgres", 1), ("postgres", 2)])
def test_the_shared_handle(tmp_path, store, processes):
    database = SQLITE if store == "file" else on_postgresql() | {"TEST": {"NAME": "test_shared"}}
    write_settings(tmp_path, {"default": database})
    words = "test", "--noinput", f"--parallel={processes}", "integrations.django_handle_cases"
    ran = manage(tmp_path, *words)
    assert (ran.returncode, "\nOK" in ran.stderr, "maintenance" in ran.stderr) == (0, True, False)


def test_a_test_without_database_access_does_not_open_the_real_database(tmp_path):
    write_settings(tmp_path, {"default": SQLITE | {"NAME": "real.db"}})
    (tmp_path / "plain_cases.py").write_text("""
from unittest.mock import create_autospec
from django.test import SimpleTestCase
from integrations.django_cases import note
class Plain(SimpleTestCase):
    def test_open(self):
        self.assertRaisesRegex(AssertionError, "not allowed", note.get_backend().open)
        self.assertRaisesRegex(AssertionError, "not allowed", lambda: note.get_backend().mq)
    def test_a_mock_of_the_backend_reads_every_attribute(self):
        create_autospec(note.get_backend()).open.assert_not_called()
    def test_a_subclass_has_an_mq_of_its_own(self):
        class Own(type(note.get_backend())):
            def __init__(self):
                super().__init__("default", {})
                self.mq = "mine"
        self.assertEqual(Own().mq, "mine")
        self.assertRaisesRegex(AttributeError, "'Own'.* 'qm'", lambda: Own().qm)
    def test_a_mixin_supplies_further_attributes(self):
        mixin = type("Mixin", (), {"__getattr__": lambda self, name: name.upper()})
        self.assertEqual(type("Own", (type(note.get_backend()), mixin), {})("default", {}).qm, "QM")
""")
    assert "\nOK\n" in manage(tmp_path, "test", "plain_cases").stderr
    assert not list(tmp_path.glob("real.db*"))


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_a_worker_in_a_test_stays_away_from_the_real_database(tmp_path, store):
    database = SQLITE if store == "file" else on_postgresql() | {"TEST": {"NAME": "test_workers"}}
    write_settings(tmp_path, {"default": database})
    for classes in (["Committing", "RollingBack"], ["WithoutTestDatabase"]):
        labels = [f"integrations.django_worker_cases.{name}" for name in classes]
        assert "\nOK\n" in manage(tmp_path, "test", "--noinput", *labels).stderr
    assert not (tmp_path / "site.db").exists()


@pytest.mark.parametrize(
    "logging",
    [
        "LOGGING = None",
        "LOGGING_CONFIG = LOGGING = None",
        "LOGGING_CONFIG, LOGGING = 'os.fspath', 'logging.ini'",
        "LOGGING_CONFIG, LOGGING = None, {'loggers': None}",
    ],
)
def test_the_worker_starts_with_any_logging(tmp_path, logging):
    write_settings(tmp_path, {"default": SQLITE}, logging)
    assert manage(tmp_path, "mqlite_worker", "--until-empty").returncode == 0


def test_an_attribute_error_while_the_project_loads_is_shown_as_itself(tmp_path):
    write_settings(tmp_path, {"default": SQLITE}, "INSTALLED_APPS += ['broken']")
    (tmp_path / "broken.py").write_text("None.upper")
    ran = python(tmp_path, "-m", "mqlite", "worker", "mqlite.integrations.django.workers:default")
    assert "AttributeError: 'NoneType' object has no attribute 'upper' (broken.py" in ran.stderr


CHORES = """
import django_tasks
from mqlite.integrations.django.compat import base

@django_tasks.task
def index(): raise OSError

@base.task
def native(): ...
"""
USE_CHORES = """
import django, logging, pickle, pytest
django.setup()
logging.basicConfig(level="INFO")
from django_tasks import exceptions, signals
from chores import index, native
from mqlite import testing
from mqlite.integrations.django import compat

heard = {signals: [], compat.signals: []}
for module, names in heard.items():
    for signal in module.task_enqueued, module.task_started, module.task_finished:
        signal.connect(lambda task_result, to=names, **_: to.append(task_result.task.name), weak=False)
with index.get_backend().open() as mq:
    index.using(priority=1).enqueue()
    other = native.enqueue()
    testing.work(mq)
assert sorted(heard[compat.signals]) == ["index"] * 3 + ["native"] * 3
assert django.VERSION < (6,) or heard[signals] == ["index"] * 3
for error, call in {
    exceptions.TaskResultDoesNotExist: lambda: index.get_result("none"),
    exceptions.TaskResultMismatch: lambda: index.get_result(other.id),
    exceptions.InvalidTaskError: lambda: index.using(queue_name="none"),
    exceptions.InvalidTaskBackendError: lambda: index.using(backend="none"),
}.items():
    with pytest.raises(error) as raised:
        call()
    assert isinstance(raised.value, getattr(compat.exceptions, raised.typename))
    pickle.dumps(raised.value)
"""


def test_tasks_of_the_backport_get_its_signals_and_exceptions(tmp_path):
    write_settings(tmp_path, {"default": SQLITE})
    (tmp_path / "chores.py").write_text(CHORES)
    ran = python(tmp_path, "-c", USE_CHORES)
    assert (ran.returncode, ran.stderr.count("state=FAILED")) == (0, 1)


NIGHTLY = """
import mqlite
from mqlite.integrations.django import task_options
from mqlite.integrations.django.compat import base

@base.task(takes_context=True)
def alert(context, job):
    print("alert", job.subject, job.error)

@base.task
def page(job):
    print("page", job.subject)

@base.task
@task_options(cron="0 3 * * *", on_failure=page)
def nightly():
    print("zone", mqlite.current_task().scheduled_for.tzinfo)
    raise OSError
"""
LATE = """
from mqlite.integrations.django.compat import base

@base.task
def export():
    raise ValueError("bad record")
"""


def test_intervals_and_failure_handlers_follow_the_settings(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    for name, source in ("__init__", ""), ("tasks", NIGHTLY), ("late", LATE):
        (tmp_path / "shop" / f"{name}.py").write_text(source)
    more = """
TIME_ZONE = "America/Chicago"
INSTALLED_APPS += ["shop"]
TASKS["default"]["OPTIONS"] = {"ON_FAILURE": "shop.tasks.alert"}
"""
    write_settings(tmp_path, {"default": SQLITE}, more)
    manage(tmp_path, "migrate")
    manage(tmp_path, "mqlite_worker", "--until-empty")
    manage(tmp_path, "shell", "-c", "from shop.late import export; export.enqueue()")
    with mqlite.open(tmp_path / "site.db") as mq:
        assert mq.list_schedules()[0].timezone == "America/Chicago"
        mq.run_schedule("shop.tasks.nightly")
    output = manage(tmp_path, "mqlite_worker", "--until-empty").stdout.splitlines()
    assert sorted(line for line in output if line.startswith(("alert", "page", "zone"))) == [
        "alert shop.late.export ValueError: bad record",
        "page shop.tasks.nightly",
        "zone America/Chicago",
    ]


def test_a_wrong_failure_handler_in_the_settings_is_named(tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(LATE)
    more = "INSTALLED_APPS += ['shop']\n"
    more += "TASKS['default']['OPTIONS'] = {'ON_FAILURE': 'shop.tasks.alrt'}"
    write_settings(tmp_path, {"default": SQLITE}, more)
    refused = manage(tmp_path, "mqlite_worker", "--until-empty")
    assert refused.returncode != 0
    assert "ON_FAILURE of TASKS['default'] must be a task" in refused.stderr


ENDS_DURING_AN_OUTAGE = """
from contextlib import ExitStack
from pathlib import Path
import mqlite
from mqlite.integrations.django import task_options
from mqlite.integrations.django.compat import base, signals
from support.patience import eventually

def note(text):
    with open("calls", "a") as calls:
        calls.write(text + "\\n")

def run(name):
    note(name)
    eventually(Path("outage").exists)

@base.task
def succeeds():
    run("succeeds")
    return 7

@base.task
def fails():
    run("fails")
    raise ValueError("bad record")

@base.task
@task_options(retries=1, backoff="1h")
def retries():
    run("retries")
    raise ValueError("not yet")

def finished(task_result, **_):
    note(task_result.status)

signals.task_finished.connect(finished)
"""


def test_tasks_that_end_during_an_outage_keep_their_outcomes(tmp_path):
    schema_url = postgres.fresh_schema()
    options = {"SCHEMA": schema_url.rpartition("=")[2], "QUEUE": {"lock_duration": "5m"}}
    more = "INSTALLED_APPS = ['mqlite.integrations.django', 'shop']\n"
    more += f"TASKS['default']['OPTIONS'] = {options}"
    write_settings(tmp_path, {"default": on_postgresql()}, more)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(ENDS_DURING_AN_OUTAGE)
    assert manage(tmp_path, "migrate").returncode == 0
    program = "import django; django.setup(); from shop.tasks import *\n"
    program += "print(*[task.enqueue().id for task in (succeeds, fails, retries)])"
    ids = python(tmp_path, "-c", program).stdout.split()
    command = [sys.executable, "-m", "django", "mqlite_worker", "--in-process", "--concurrency=3"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment()) as worker:
        try:
            eventually(lambda: len(lines(tmp_path / "calls")) == 3)
            with postgres.stopped():
                (tmp_path / "outage").touch()
                time.sleep(7)  # A single call waits 5 s for the server.
            with mqlite.open(schema_url) as mq:
                eventually(lambda: all(mq.get_job(each).state != "running" for each in ids))
                eventually(lambda: len(lines(tmp_path / "calls")) >= 5)
                succeeded, failed, retrying = map(mq.get_job, ids)
        finally:
            worker.kill()
    calls = sorted(lines(tmp_path / "calls"))
    assert calls == ["FAILED", "SUCCESSFUL", "fails", "retries", "succeeds"]
    assert succeeded.result["return_value"] == 7
    assert ("bad record" in failed.error, "not yet" in retrying.error) == (True, True)


ENDS_DURING_A_LOCK = """
import sqlite3, threading, time
import mqlite
from mqlite.integrations.django import task_options
from mqlite.integrations.django.compat import base

def lock():
    other = sqlite3.connect("site.db", timeout=60, isolation_level=None, check_same_thread=False)
    other.execute("BEGIN IMMEDIATE")
    threading.Timer(3.5, other.close).start()

def fail():
    lock()
    raise ValueError("bad record")

@base.task
@task_options(timeout="2s", retries=0)
def charge(ending):
    if ending == "hangs":
        time.sleep(5)
    elif ending == "step raises":
        mqlite.current_task().step("fail", fail)
    else:
        lock()
"""


@pytest.mark.realtime
@pytest.mark.parametrize("flag", ["--in-process", "--processes=1"])
def test_a_timeout_stops_when_its_task_ends(tmp_path, flag):
    write_settings(tmp_path, {"default": SQLITE})
    (tmp_path / "shop.py").write_text(ENDS_DURING_A_LOCK)
    manage(tmp_path, "migrate")
    with mqlite.open(tmp_path / "site.db") as mq:
        endings = "returns", "step raises", "hangs"
        jobs = [
            mq.enqueue("default", json={"args": [each]}, subject="shop.charge") for each in endings
        ]
        manage(tmp_path, "mqlite_worker", flag, "--concurrency=1", "--until-empty")
        errors = [mq.get_job(job).error.partition(":")[0] for job in jobs]
        assert (mq.get_job(jobs[0]).state, errors) == (
            "completed",
            ["", "ValueError", "TimeoutError"],
        )


CRASHES = """
import os
from mqlite.integrations.django.compat import base

@base.task
def crash():
    os._exit(1)
"""


def test_the_stored_delay_of_a_queue_also_follows_a_crash(tmp_path):
    write_settings(tmp_path, {"default": SQLITE})
    (tmp_path / "shop.py").write_text(CRASHES)
    manage(tmp_path, "migrate")
    with mqlite.open(tmp_path / "site.db") as mq:
        mq.update_queue("default", retry_initial_delay="2h")
        mq.enqueue("default", json={}, subject="shop.crash")
        worker = manage(tmp_path, "mqlite_worker", "--processes=1", "--until-empty")
        [message] = mq.peek("default")
        assert message.visible_at_ms - message.enqueued_at_ms > 3_600_000
        assert "retry_delay failed" not in worker.stderr


RELEASED_TASKS = """
import os
from mqlite.integrations.django import task_options
from mqlite.integrations.django.compat import base

@base.task
def alert(job): ...

@base.task
def page(job): ...

@base.task
@task_options(cron=f"0 {os.environ['RELEASE']} 1 1 *")
def nightly(): ...
"""


@pytest.mark.parametrize("flags", [["--processes", "1"], ["--in-process"]])
def test_an_old_worker_undoes_no_deploy_until_the_newer_one_stops(tmp_path, monkeypatch, flags):
    def start(release):
        monkeypatch.setenv("RELEASE", release)
        known = {each.id for each in mq.list_workers()}
        command = [sys.executable, "-m", "django", "mqlite_worker", *flags]
        worker = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment()))
        stack.callback(worker.terminate)
        eventually(lambda: {each.id for each in mq.list_workers()} - known)
        return worker

    def run_late_task(queue):
        """Its module is imported at its first job."""
        job = mq.enqueue(queue, json={}, subject="shop.late.export")
        eventually(lambda: mq.get_job(job).state == "failed")

    def stored():
        [value] = mq.get_values([FailureHandler.key_of("shop.late.export")]).values()
        handler = json.loads(value.data)["job"]["message"]["subject"]
        return mq.list_schedules()[0].cron, mq.list_queues()[0].config.lock_duration_ms, handler

    (tmp_path / "shop").mkdir()
    for name, source in ("__init__", ""), ("tasks", RELEASED_TASKS), ("late", LATE):
        (tmp_path / "shop" / f"{name}.py").write_text(source)
    more = """
import os
RELEASE = int(os.environ["RELEASE"])
INSTALLED_APPS += ["shop"]
TASKS["default"]["QUEUES"] += [f"release{RELEASE}"]
TASKS["default"]["OPTIONS"] = {
    "QUEUE": {"lock_duration": f"{RELEASE}m"},
    "ON_FAILURE": "shop.tasks." + ("alert", "page")[RELEASE - 1],
}
"""
    write_settings(tmp_path, {"default": SQLITE}, more)
    monkeypatch.setenv("RELEASE", "1")
    manage(tmp_path, "migrate")
    with mqlite.open(tmp_path / "site.db") as mq, ExitStack() as stack:
        old = start("1")
        run_late_task("release1")
        old.terminate()
        old.wait(PATIENCE_S)
        new = start("2")
        run_late_task("release2")
        eventually(lambda: "shop.late.export" in mq.list_workers()[0].tasks_with_handlers)
        start("1")
        run_late_task("release1")
        assert stored() == ("0 2 1 1 *", 120_000, "shop.tasks.page")
        new.terminate()
        eventually(lambda: stored() == ("0 1 1 1 *", 60_000, "shop.tasks.alert"))

        mq.update_queue("default", lock_duration="5m")
        assert manage(tmp_path, "migrate", "--check").returncode == 0
        assert manage(tmp_path, "migrate").returncode == 0
        assert stored()[1] == 300_000
