"""The supervisor uses the database and the credentials that the application uses."""

import json
import os
from contextlib import ExitStack

import psycopg
import pytest

import mqlite
from support import postgres
from support.patience import PATIENCE_S, eventually

DOTENV = """
import json, os, pathlib
for name, value in json.loads(pathlib.Path("dotenv").read_text()).items():
    os.environ.setdefault(name, value)
from application import *
"""
BY_FUNCTION = """
import pathlib, mqlite
from application import gate, note
app = mqlite.App(lambda: mqlite.open(pathlib.Path("url").read_text()), concurrency=2, retries=0)

@app.task(name="wait")
def wait(name: str) -> None:
    note("began", name)
    gate(name)

@app.task(name="count")
def count() -> int:
    return len(app.mq.list_queues())
"""


@pytest.mark.parametrize("store", ["postgres", "http"])
@pytest.mark.parametrize("flags", [(), ("--in-process",)])
def test_settings_that_the_application_loads_are_used(site, flags):
    site.mq.create_queue("q")
    site.move_settings_to_file(DOTENV)
    site.start(*flags, app="shop:workers")
    site.enqueue("return", "a")
    assert site.finished("a").state == "completed"


@pytest.mark.parametrize("store", ["postgres"])
def test_variables_of_the_driver_that_the_application_loads(site, roles):
    site.mq.create_queue("q")
    url = roles.url(roles.create())
    anonymous = url.replace(f"user={roles.names[0]}", "sslmode=prefer")
    site.move_settings_to_file(DOTENV, MQLITE_DB=anonymous, PGUSER=roles.names[0])
    site.start(app="shop:workers")
    site.enqueue("return", "a")
    assert site.finished("a").state == "completed"


def test_the_supervisor_restarts_when_a_new_child_uses_another_database(site):
    site.mq.create_queue("q")
    site.move_settings_to_file(DOTENV)
    site.start("--max-jobs-per-child", "1", app="shop:workers")
    eventually(site.mq.list_workers)
    with mqlite.open(site.folder / "new.db") as new:
        new.create_queue("q")
        site.write_settings(MQLITE_DB=str(site.folder / "new.db"))
        site.enqueue("return", "a")
        assert new.wait_job(new.enqueue("q", json=["return", "b"]), timeout=PATIENCE_S) == "b"
    eventually(lambda: "the application now uses another database; starting again" in site.log)


def test_the_supervisor_restarts_when_the_database_changes_while_its_processes_start(site):
    site.mq.create_queue("q")
    # The first child replaces the settings after it has read them.
    site.move_settings_to_file(DOTENV + 'if os.path.exists("next"): os.replace("next", "dotenv")')
    (site.folder / "next").write_text(json.dumps({"MQLITE_DB": str(site.folder / "new.db")}))
    with mqlite.open(site.folder / "new.db") as new:
        new.create_queue("q")
        site.start("--processes", "2", app="shop:workers")
        assert new.wait_job(new.enqueue("q", json=["return", "b"]), timeout=PATIENCE_S) == "b"
    eventually(lambda: "the application now uses another database; starting again" in site.log)


class Roles:
    def __init__(self, site, admin):
        self.names, self._admin, self._database = [], admin, site.environment["MQLITE_DB"]

    def create(self):
        self.names.append(f"login_{os.urandom(4).hex()}")
        self._admin.execute(f"CREATE ROLE {self.names[-1]} LOGIN SUPERUSER")
        return self.names[-1]

    def url(self, name):
        scheme, _, rest = self._database.partition("://")
        place, _, query = rest.partition("?")
        kept = [pair for pair in query.split("&") if not pair.startswith("user=")]
        return f"{scheme}://{place.rpartition('@')[2]}?{'&'.join(kept)}&user={name}"

    def revoke(self, name):
        self._admin.execute(f"ALTER ROLE {name} NOLOGIN")
        end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s"
        self._admin.execute(end, [name])


@pytest.fixture
def roles(site):
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        yield Roles(site, admin)


@pytest.mark.parametrize("store", ["postgres"])
def test_a_new_login_is_used_while_a_job_runs(site, roles):
    old, new = roles.create(), roles.create()
    (site.folder / "shop.py").write_text(BY_FUNCTION)
    (site.folder / "url").write_text(roles.url(old))
    site.mq.create_queue("default", lock_duration="5m")
    site.mq.enqueue("default", json={"args": ["a"]}, subject="wait", id="a")
    site.start(app="shop:app")
    site.until("began", "a")
    (site.folder / "url").write_text(roles.url(new))
    roles.revoke(old)
    site.mq.enqueue("default", json={}, subject="count", id="b")
    assert site.finished("b").result == 1
    site.open("a")
    assert site.finished("a").state == "completed"
    assert site.names("began") == ["a"]
    assert "starting again" not in site.log


@pytest.mark.parametrize("store", ["postgres"])
def test_a_worker_without_a_valid_login_exits_with_the_reason(site, roles):
    site.mq.create_queue("q")
    site.environment["MQLITE_DB"] = roles.url(roles.create())
    workers = [site.start(), site.start("--in-process")]
    eventually(lambda: len(site.mq.list_workers()) == 2)
    roles.revoke(roles.names[0])
    assert [worker.wait(PATIENCE_S) for worker in workers] == [1, 1]
    errors = [line for line in site.log.splitlines() if line.startswith("error: ")]
    assert ["is not permitted to log in" in line for line in errors] == [True, True]


def test_a_new_key_for_a_broker_is_used(site):
    site.mq.create_queue("q")
    old, new = (
        site.mq.create_key(mqlite.generate_key_id(), name=name, permissions=["manage"])
        for name in ("old", "new")
    )
    with ExitStack() as stack:
        url = stack.enter_context(site.mq.serving(tokens=["mqk_admin"]))
        stack.callback(site.close)
        site.move_settings_to_file(DOTENV, MQLITE_ENDPOINT=url, MQLITE_TOKEN=old.token)
        site.start(app="shop:workers")
        eventually(site.mq.list_workers)
        site.write_settings(MQLITE_ENDPOINT=url, MQLITE_TOKEN=new.token)
        site.mq.revoke_key(old.key.id)
        eventually(lambda: "starting again to read new credentials" in site.log)
        site.enqueue("return", "a")
        assert site.finished("a").state == "completed"
    assert old.token not in site.log


@pytest.mark.parametrize(("call", "method"), [("", "spawn"), ("set_start_method('fork')", "fork")])
def test_the_application_may_choose_a_start_method(site, call, method):
    (site.folder / "shop.py").write_text(
        f"from multiprocessing import *\nfrom application import *\n{call}\n"
        "workers.on_child_start(lambda: note('method', get_start_method()))"
    )
    site.start("--processes", "1", app="shop:workers")
    site.until("method", method)
