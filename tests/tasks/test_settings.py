"""No setting of an app is silently ignored or misread."""

import socket
import sqlite3
import subprocess
import sys
import tracemalloc
from contextlib import closing
from dataclasses import dataclass
from uuid import uuid4

import psycopg
import pytest

import mqlite
from support import postgres


def sync(tenant: str, region: str = "eu") -> None: ...


@pytest.mark.parametrize(
    "key", ["tenant", "tenant:region", "tenant.id", "t-$tenant", "%(tenant)s", "t:{{tenant}}"]
)
def test_a_constant_key_that_names_a_parameter_is_reported(key):
    problem = r"one constant key.*'\{tenant\}'"
    with pytest.raises(mqlite.InvalidArgument, match=problem):
        mqlite.App().task(sync, unique=key)
    with pytest.warns(UserWarning, match=problem) as caught:
        mqlite.App().task(sync, limit=mqlite.limit(key, concurrency=1))
    assert caught[0].filename == __file__


def test_other_constant_keys_are_accepted_quietly(app):
    task = app.task(sync, name="tenant", unique="all-tenant-syncs", limit=1)
    assert [task.enqueue(name).duplicate for name in "ab"] == [False, True]


def test_a_template_given_to_using_is_refused(app):
    with pytest.raises(mqlite.InvalidArgument, match="not a template"):
        app.task(sync).using(unique="sync:{tenant}")


@pytest.mark.parametrize(
    "declare",
    [
        lambda: mqlite.App("jobs.db", token="secret"),
        lambda: mqlite.App("libsql://host", token="secret"),
        lambda: mqlite.App("jobs.db", schema="jobs"),
        lambda: mqlite.App("postgresql://host/db?schema=other", schema="jobs"),
        lambda: mqlite.App(queues={"a": 3, "b": 1}, strict_order=True),
        lambda: mqlite.App().task(every="1h", timezone="Europe/Berlin"),
        lambda: mqlite.App().task(backoff=lambda attempt: attempt, max_backoff="1m"),
    ],
)
def test_an_option_without_effect_is_warned_of(declare):
    with pytest.warns(UserWarning, match="no effect") as caught:
        declare()
    assert "secret" not in str(caught[0].message)


def test_options_that_the_environment_makes_useless_are_logged(monkeypatch, caplog):
    monkeypatch.setenv("MQLITE_DB", ":memory:")
    monkeypatch.setenv("MQLITE_MAX_MESSAGE_BYTES", "4MB")
    with closing(mqlite.App(schema="jobs", token="secret")) as app:
        app.prepare()
    for text in "schema has no effect", "token has no effect", "DB_AUTH_TOKEN", "BYTES is ignored":
        assert text in caplog.text


@pytest.mark.parametrize(
    "location",
    ["mq.db", "file:mq.db", "sqlite:///mq.db", None, lambda: mqlite.open("mq.db")],
)
def test_a_relative_path_keeps_its_meaning(location, tmp_path, monkeypatch):
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path)
    with closing(mqlite.App(location)) as app, closing(sqlite3.connect("mq.db")) as db:
        task = app.task(sync)
        monkeypatch.chdir("other")
        task.using(on=db).enqueue("a")
        db.commit()
        app.close()
        task.enqueue("b")
        assert len(app.mq.list_jobs()) == 2
    assert not [*(tmp_path / "other").iterdir()]


def test_a_file_that_the_previous_release_created_after_chdir_is_found(
    tmp_path, monkeypatch, caplog
):
    (tmp_path / "data").mkdir()
    with closing(mqlite.App(tmp_path / "data/jobs.db")) as earlier:
        job = earlier.task(sync).enqueue("a")
    monkeypatch.chdir(tmp_path)
    with closing(mqlite.App("jobs.db")) as app:
        monkeypatch.chdir("data")
        assert app.get_job(job.id).status().state == "queued"
    assert "give an absolute path" in caplog.text


@dataclass
class Counted:
    text: str
    made = 0

    def __post_init__(self):
        Counted.made += 1


def test_oversized_arguments_are_refused_before_they_are_decoded(app):
    def store(*values: Counted) -> None: ...

    values, made = [Counted("x" * 600_000), Counted("x" * 1_100_000)], Counted.made
    with pytest.raises(mqlite.MessageTooLarge, match="the limit is 1048576"):
        app.task(store).enqueue(values[0], values[0])
    with pytest.raises(mqlite.MessageTooLarge):
        mqlite.Workers().worker("default", type=Counted)(store).send(app.mq, values[1])
    assert Counted.made == made
    with closing(mqlite.App(lambda: mqlite.open(":memory:", max_message_bytes=2**21))) as larger:
        assert larger.task(store).enqueue(*values).status().state == "queued"


@pytest.mark.parametrize("wrap", [str, str.encode, lambda text: {"files": [text]}])
def test_an_oversized_text_is_refused_before_it_is_encoded(app, wrap):
    task, value = app.task(name="t")(lambda value: None), wrap("\0" * 10_000_000)
    task.enqueue("")
    tracemalloc.start()
    try:
        with pytest.raises(mqlite.MessageTooLarge, match="the limit is 1048576"):
            task.enqueue(value)
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_worker_says_that_it_ignores_its_endpoint(tmp_path):
    (tmp_path / "shop.py").write_text(
        "import mqlite\napp = mqlite.App('jobs.db')\napp.task(name='t')(lambda: 7)"
    )
    command = [sys.executable, "-m", "mqlite", "worker", "shop:app"]
    with socket.create_server(("127.0.0.1", 0)) as unused:
        command += ["--endpoint", f"http://127.0.0.1:{unused.getsockname()[1]}"]
        with (
            closing(mqlite.App(tmp_path / "jobs.db")) as app,
            subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as worker,
        ):
            try:
                assert app.task(name="t")(lambda: 0).enqueue().result("60s") == 7
            finally:
                worker.terminate()
            assert "--endpoint and MQLITE_ENDPOINT are ignored" in worker.communicate()[1]


@pytest.fixture
def database():
    """The URL of an empty database, whose `public` no other test uses."""
    server, name = postgres.server(), f"app_{uuid4().hex}"
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
        yield f"{server}&dbname={name}"
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


def schemas(url):
    with psycopg.connect(url) as connection:
        select = "SELECT schemaname FROM pg_tables WHERE tablename = 'mqlite_ledger' ORDER BY 1"
        return [name for (name,) in connection.execute(select)]


@pytest.mark.slow
def test_the_schema_takes_effect_for_producer_and_worker(database, tmp_path, monkeypatch):
    monkeypatch.setenv("MQLITE_DB", database)
    (tmp_path / "shop.py").write_text(
        "import mqlite\napp = mqlite.App(schema='jobs')\napp.task(name='t')(lambda: 7)"
    )
    command = [sys.executable, "-m", "mqlite", "worker", "shop:app"]
    with closing(mqlite.App(database, schema="jobs")) as app, psycopg.connect(database) as db:
        job = app.task(name="t")(lambda: 0).using(on=db).enqueue()
        db.commit()
        with subprocess.Popen(command, cwd=tmp_path) as worker:
            try:
                assert job.result("60s") == 7
            finally:
                worker.terminate()
    assert schemas(database) == ["jobs"]


@pytest.mark.slow
def test_tables_that_the_previous_release_put_in_public_are_found(database, caplog):
    with closing(mqlite.App(database)) as earlier:
        job = earlier.task(sync).enqueue("a")
    with psycopg.connect(database) as db:  # as after an upgrade from 0.2.0
        db.execute("UPDATE mqlite_ledger SET applied_at = 1 WHERE version <= 12")
    with closing(mqlite.App(database, schema="jobs")) as app:
        assert app.get_job(job.id).status().state == "queued"
    assert schemas(database) == ["public"]
    assert "an earlier version created in schema public" in caplog.text


@pytest.mark.slow
def test_messages_in_both_schemas_are_warned_of(database, caplog):
    for url in database, f"{database}&schema=jobs":
        with closing(mqlite.App(url)) as earlier:
            job = earlier.task(sync).enqueue("a")
    with psycopg.connect(database) as db:
        db.execute("UPDATE mqlite_ledger SET applied_at = 1 WHERE version <= 12")
    with closing(mqlite.App(database, schema="jobs")) as app:
        assert app.get_job(job.id).status().state == "queued"
    assert "schema public also holds messages" in caplog.text


@pytest.mark.slow
def test_exclusive_use_of_a_server_is_warned_of(caplog):
    mqlite.open(postgres.fresh_schema(), share=False).close()
    assert "share=False has no effect" in caplog.text


@pytest.mark.slow
def test_a_new_app_in_public_does_not_attract_one_with_a_schema(database):
    for schema in "public", "jobs":
        with closing(mqlite.App(database, schema=schema)) as app:
            app.prepare()
    assert schemas(database) == ["jobs", "public"]
