"""A program that changes only its URLs: it does not import mqlite, and keeps its Redis options."""

import os
import subprocess
import sys

import pytest
from celery import Celery
from kombu import pools

import mqlite
from mqlite.integrations.celery.database import close_databases
from support import postgres
from support.patience import PATIENCE_S

URL = "mqlite+sqlite:///jobs.db"


def python(folder, *arguments):
    environment = {name: value for name, value in os.environ.items() if "CELERY" not in name}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("backend", [None, URL])
def test_a_program_sends_without_an_import_even_from_another_directory(tmp_path, backend):
    (tmp_path / "elsewhere").mkdir()
    program = f"""
import os
from celery import Celery
app = Celery(broker={URL!r}, backend={backend!r})
@app.task
def task(): pass
os.chdir("elsewhere")
results = [task.delay(), task.apply_async(countdown=60)]
assert not {backend!r} or results[0].state == "PENDING"
"""
    python(tmp_path, "-c", program)
    assert not [*(tmp_path / "elsewhere").iterdir()]
    with mqlite.open(tmp_path / "jobs.db") as mq:
        assert len(mq.peek("celery")) == 2


@pytest.mark.slow
def test_the_backend_works_without_an_import_next_to_another_broker(tmp_path):
    program = f"""
import sys
from celery import Celery
app = Celery(broker="memory://", backend={URL!r})
loaded = sorted(name for name in sys.modules if name.startswith("mqlite"))
assert loaded == ["mqlite", "mqlite.integrations", "mqlite.integrations.celery_plugin"], loaded
app.backend.store_result("1", 42, "SUCCESS")
print(app.AsyncResult("1").get())
"""
    assert python(tmp_path, "-c", program) == "42\n"


@pytest.mark.slow
def test_the_celery_command_works_without_an_app(tmp_path):
    celery = ["-m", "celery", "-b", URL]
    python(tmp_path, *celery, "call", "add")
    assert python(tmp_path, *celery, "list", "bindings").split()[-3:] == ["celery"] * 3
    assert "Purged 1 message" in python(tmp_path, *celery, "purge", "-f")
    settings = "broker_url, result_backend = 'memory://', 'mqlite+https://hunter22@127.0.0.1'"
    (tmp_path / "celeryconfig.py").write_text(settings)
    report = python(tmp_path, "-m", "celery", "report")
    assert "mqlite+https://127.0.0.1" in report
    assert "hunter22" not in report


@pytest.mark.slow
def test_the_first_send_finds_mqlite_loaded(tmp_path):
    program = f"""
import sys
import mqlite.integrations.celery
from celery import Celery
app = Celery(broker={URL!r}, backend={URL!r})
@app.task(name="add")
def add(): pass
task, before = app.tasks["add"], set(sys.modules)
task.delay()
print(sum(name.startswith("mqlite") for name in sys.modules.keys() - before))
"""
    assert int(python(tmp_path, "-c", program)) < 20


def test_options_of_other_brokers_are_ignored_with_one_warning(tmp_path, caplog):
    url = f"mqlite+sqlite:///{tmp_path / 'jobs.db'}"
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.broker_transport_options = {
            "client_properties": {"connection_name": "shop"},
            "confirm_timeout": 10,
            "global_keyprefix": "",
            "priority_steps": [0, 3, 6, 9],
            "visibility_timeout": 21600,
        }
        app.conf.result_backend_transport_options = {
            "sentinel_kwargs": {"password": "hunter22"},
            "visibility_timeout": 21600,
        }
        try:
            for priority in 9, 0:
                app.send_task(f"priority {priority}", priority=priority)
                with app.connection() as another:
                    another.connect()
        finally:
            pools.reset()
            close_databases()
    [warning] = [each.getMessage() for each in caplog.records if each.name == "mqlite.celery"]
    assert warning.endswith(
        "client_properties, confirm_timeout, global_keyprefix, priority_steps, sentinel_kwargs,"
        " visibility_timeout"
    )
    with mqlite.open(tmp_path / "jobs.db") as mq:
        assert mq.receive("celery")[0].subject == "priority 0"  # as on Redis


@pytest.mark.slow
def test_an_app_is_ready_for_a_fork_before_its_settings_are_read(tmp_path):
    program = f"""
import sys, threading
import mqlite.integrations.celery
from celery import Celery
Celery(broker="memory://").send_task("add")
assert not {{"psycopg", "mqlite.embedded"}} & sys.modules.keys()
settings = {{"broker_url": {"mqlite+" + postgres.fresh_schema()!r}}}
sys.modules["psycopg"] = None
Celery(config_source=settings)
del sys.modules["psycopg"]
app = Celery(config_source=settings)
assert (app.configured, threading.active_count()) == (False, 1)
before = set(sys.modules)
app.send_task("add")
print(sum(name.startswith("mqlite") for name in sys.modules.keys() - before))
"""
    assert int(python(tmp_path, "-c", program)) < 5


@pytest.fixture
def url(tmp_path):
    yield f"mqlite+sqlite:///{tmp_path / 'jobs.db'}"
    pools.reset()
    close_databases()


def test_the_backlog_can_be_read_as_on_redis(url):
    with Celery(broker=url, set_as_current=False) as app, app.connection_for_read() as connection:
        client = connection.channel().client
        assert client.llen("mail") == 0
        for options in {}, {"priority": 3}, {"countdown": 3600}:
            app.send_task("send", queue="mail", **options)
        assert [*map(client.llen, ["mail", b"mail", "mail\x06\x163", ""])] == [2, 2, 0, 0]
        with pytest.raises(AttributeError, match=r"mqlite, not Redis.*'ltrim'.*peek"):
            client.ltrim("mail", 0, 1)


def test_only_a_requested_deletion_of_a_queue_is_an_operators_act(url, caplog):
    caplog.set_level("INFO", "mqlite.operator")
    with Celery(broker=url, set_as_current=False) as app, app.connection_for_read() as connection:
        app.control.ping(timeout=0.01)
        connection.default_channel.queue_declare("old")
        connection.default_channel.queue_delete("old")
    assert [line.split()[1] for line in caplog.messages if "DeleteQueue" in line] == ['name="old"']
