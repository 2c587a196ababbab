"""Migrations after 0.3.0 only add, and only a program or `mqlite migrate` applies them."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg
import pytest

import mqlite
from mqlite import testing
from mqlite.cli import main
from mqlite.engine import migrations
from mqlite.engine.state.jobs import waits
from mqlite.engine.statements import Sql
from mqlite.stores import migration_policy
from mqlite.stores.factory import open_store
from mqlite.stores.sqlite.file.migration_ledger import apply_missing_migrations, split_script
from support import libsql, postgres
from support.patience import start

ADDITIONS = [each for each in migrations.load_migrations() if each.is_addition]
READING = (
    *("status", "observe", "list", "list-subscriptions", "topics list", "metrics q", "peek q"),
    *("jobs list", "jobs list --task report", "jobs show done", "jobs wait done", "attempts done"),
    *("failure-groups", "task-stats", "workers list", "schedules list", "key list"),
    *("bulk delete --state completed --dry-run", "bulk retry --queue q --dry-run"),
    *("jobs list --prop tenant=a", "bulk delete --jobs-only --prop tenant=a --dry-run"),
    *("tasks paused", "limits list", "jobs list --prop tenant=a"),
    *("redrive q --dry-run", "purge-dlq q --dry-run"),
)


def rows(url, sql):
    if url.startswith("postgresql"):
        return postgres.rows(url, sql)
    if url.startswith("http"):
        return libsql.rows(url, sql)
    with closing(sqlite3.connect(url, isolation_level=None)) as connection:
        return connection.execute(sql).fetchall()


def schema_of(url):
    return url.rpartition("schema=")[2]


def objects(url):
    if url.startswith("postgresql"):
        where = f"relnamespace = to_regnamespace('{schema_of(url)}')"
        return sorted(rows(url, f"SELECT relname::text FROM pg_class WHERE {where}"))
    return sorted(rows(url, "SELECT name FROM sqlite_master"))


def fill(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        for name in ("done", "failed", "waiting"):
            mq.enqueue("q", name, id=name, subject="report", properties={"tenant": "a"})
        mq.receive("q")[0].complete()
        mq.receive("q")[0].reject()


def remove_additions(url):
    """Leaves the schema of 0.3.0."""
    for migration in reversed(ADDITIONS):
        for kind, name in reversed(
            re.findall(r"(?m)^CREATE (TABLE|INDEX) (\w+)", migration.script)
        ):
            rows(url, f"DROP {kind} {name}")
    rows(url, "DROP TABLE mqlite_additions")


@contextmanager
def outbox(url):
    is_server = url.startswith("postgresql")
    connection = psycopg.connect(postgres.server()) if is_server else sqlite3.connect(url)
    with closing(connection), connection:
        yield mqlite.outbox(connection, schema=schema_of(url) if is_server else "public")


@pytest.fixture(params=["file", "postgres", "libsql"])
def url(request, tmp_path):
    if request.param == "libsql":
        with libsql.sqlite_server(tmp_path / "server.db") as server:
            yield server.url
    else:
        yield postgres.fresh_schema() if request.param == "postgres" else str(tmp_path / "mq.db")


@pytest.fixture
def earlier(url):
    fill(url)
    remove_additions(url)
    return url


@pytest.mark.parametrize("migration", ADDITIONS, ids=lambda each: each.name)
def test_an_addition_creates_only_what_an_earlier_version_can_ignore(migration):
    for statement in split_script(re.sub("--.*", "", migration.script)):
        kind, name, table = re.match(
            r"CREATE (TABLE|INDEX|UNIQUE INDEX) (mqlite_\w+)\s+(?:ON (\w+))?", statement
        ).groups()
        assert kind != "UNIQUE INDEX" or table in migration.tables
        # pg_restore loads existing tables in the order of their names.
        assert all(parent < name for parent in re.findall(r"REFERENCES (\w+)", statement))


@pytest.mark.costly
def test_reading_commands_work_on_the_previous_schema_and_leave_it(earlier, capsys):
    before = objects(earlier)
    for command in (*READING, "doctor"):
        assert main([*command.split(), "--db", earlier]) == 0, (command, capsys.readouterr().err)
    assert "waiting" in capsys.readouterr().out
    assert objects(earlier) == before


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_an_application_that_opens_when_imported_is_not_migrated_by_a_listing(
    earlier, tmp_path, monkeypatch
):
    module = f"opening_{abs(hash(earlier))}"
    source = f"import mqlite\napp = mqlite.App({earlier!r})\napp.prepare()\napp.close()"
    (tmp_path / f"{module}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    before = objects(earlier)
    assert main(["jobs", "list", "--app", f"{module}:app"]) == 0
    assert objects(earlier) == before


@pytest.mark.costly
def test_the_console_acts_on_the_previous_schema_and_survives_a_migration(earlier):
    with migration_policy.using("inspect"):
        mq = mqlite.open(earlier)
    with mq:
        mq.retry_job("failed")
        mq.cancel_job("waiting")
        mq.enqueue("q", "new", id="new", properties={"tenant": "a"})
        mq.delete_matching(state="completed")
        mq.maintain()
        assert ("mqlite_additions",) not in objects(earlier)
        assert main(["migrate", "--db", earlier]) == 0
        states = {job.id: job.state for job in mq.list_jobs()}
        assert states == {"failed": "queued", "waiting": "canceled", "new": "queued"}
        assert mq.find_jobs(properties={"tenant": "a"}).jobs[0].id == "new"


def test_reading_commands_say_how_to_upgrade_an_older_schema(url, monkeypatch, capsys):
    first_twelve = migrations.load_migrations()[:12]
    with monkeypatch.context() as older:
        older.setattr(migrations, "load_migrations", lambda: first_twelve)
        if url.startswith(("postgresql", "http")):
            older.setattr("mqlite.stores.postgres.schema.indexes._all_builds", list)
            open_store(url).close()
        else:
            with closing(sqlite3.connect(url)) as connection:
                apply_missing_migrations(connection, 0)
    before = objects(url)
    for command in (*READING, "health", "console --no-browser"):
        assert main([*command.split(), "--db", url]) == 1
        assert "run `mqlite migrate`" in capsys.readouterr().err
    assert objects(url) == before


@pytest.mark.parametrize("url", ["postgres", "libsql"], indirect=True)
def test_reading_commands_create_no_queue_on_a_server(url, capsys):
    for command in (*READING, "doctor", "console --no-browser"):
        assert main([*command.split(), "--db", url]) == 1
        assert "holds no queue" in capsys.readouterr().err
    assert objects(url) == []


def test_programs_that_start_together_migrate_once(earlier, caplog):
    for opening in [start(mqlite.open, earlier) for _ in range(4)]:
        opening.result().close()
    assert "0.5.0 and later can keep using it" in caplog.text
    assert rows(earlier, "SELECT count(*) FROM mqlite_ledger") == [(16,)]
    assert rows(earlier, "SELECT count(*) FROM mqlite_additions") == [(len(ADDITIONS),)]
    assert main(["migrate", "--db", earlier]) == 0
    assert ("mqlite_jobs_task",) in objects(earlier)


@pytest.mark.costly
def test_a_setting_leaves_migrations_to_the_command(url, monkeypatch):
    monkeypatch.setenv("MQLITE_MIGRATE", "Off")
    with pytest.raises(mqlite.SchemaMismatch, match="holds no queue, and MQLITE_MIGRATE is off"):
        mqlite.open(url)
    assert main(["migrate", "--db", url]) == 0
    fill(url)
    remove_additions(url)
    with pytest.raises(mqlite.SchemaMismatch, match="MQLITE_MIGRATE is off: run `mqlite migrate`"):
        mqlite.open(url)
    assert main(["jobs", "list", "--db", url]) == main(["migrate", "--db", url]) == 0
    mqlite.open(url).close()
    monkeypatch.setenv("MQLITE_MIGRATE", "never")
    with pytest.raises(mqlite.InvalidArgument, match="MQLITE_MIGRATE must be on"):
        mqlite.open(url)


def test_the_setting_spares_test_databases(monkeypatch, tmp_path):
    monkeypatch.setenv("MQLITE_MIGRATE", "off")
    with testing.open_memory() as memory, testing.open_file(tmp_path / "test.db") as file:
        assert memory.list_queues() == file.list_queues() == []


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
@pytest.mark.costly
def test_an_outbox_enqueues_before_the_migration(earlier):
    with outbox(earlier) as joined:
        joined.enqueue("q", "new", id="new", unique="key", properties={"tenant": "a"})
    assert ("mqlite_additions",) not in objects(earlier)
    with mqlite.open(earlier) as mq:
        assert mq.get_job("new").state == "queued"


def test_a_newer_schema_opens_if_it_allows_this_version(url, tmp_path, capsys):
    fill(url)
    rows(url, "CREATE TABLE mqlite_later (seq INTEGER PRIMARY KEY)")
    rows(url, f"INSERT INTO mqlite_additions VALUES (900, 'later', '', 0, '{mqlite.__version__}')")
    with mqlite.open(url) as mq:
        assert mq.get_job("waiting").state == "queued"
    assert main(["doctor", "--db", url]) == 0
    assert main(["copy", url, str(tmp_path / "copy.db")]) == 1
    assert "does not know (mqlite_later)" in capsys.readouterr().err
    assert not Path(tmp_path / "copy.db").exists()

    rows(url, "INSERT INTO mqlite_additions VALUES (901, 'latest', '', 0, '0.100.0')")
    with pytest.raises(mqlite.SchemaMismatch, match=r"needs mqlite 0\.100\.0 or later"):
        mqlite.open(url)
    if not url.startswith("http"):
        with pytest.raises(mqlite.SchemaMismatch, match="needs mqlite"), outbox(url) as joined:
            joined.send("q", "refused")


@pytest.mark.costly
def test_the_previous_schema_is_copied_without_a_migration(earlier, tmp_path):
    before = objects(earlier)
    assert main(["copy", earlier, str(tmp_path / "copy.db")]) == 0
    assert objects(earlier) == before
    with mqlite.open(tmp_path / "copy.db") as mq:
        assert len(mq.list_jobs()) == 3


def test_doctor_advances_a_sequence_that_a_move_left_behind(url, capsys):
    fill(url)
    with mqlite.open(url) as mq:
        mq.receive("q")[0].complete()
    if url.startswith("postgresql"):
        rows(url, "ALTER TABLE mqlite_messages ALTER seq RESTART")
    else:
        rows(url, "DELETE FROM sqlite_sequence WHERE name = 'mqlite_messages'")
    with mqlite.open(url) as mq, pytest.raises(mqlite.Unavailable, match="doctor --repair"):
        mq.enqueue("q", "new")
    assert main(["doctor", "--db", url]) == 1
    assert "a sequence is behind" in capsys.readouterr().err
    assert main(["doctor", "--repair", "--db", url]) == 0
    with mqlite.open(url) as mq:
        assert mq.enqueue("q", "new").seq_number == 4


@pytest.mark.parametrize("waits_for", ["child", "signal"])
def test_doctor_resumes_a_job_that_missed_its_wake_up(url, waits_for):
    app = mqlite.App(url)
    child = app.task(name="child")(lambda: 1)

    @app.task
    def parent():
        if waits_for == "child":
            return mqlite.current_task().gather("children", [child.job()])[0]
        return mqlite.current_task().wait_signal("go", timeout="9d")

    with mqlite.open(url, clock=mqlite.ManualClock()) as mq, testing.open_app(app, mq):
        job = parent.enqueue()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(waits, "SELECT_WITH_ENDED_WAIT", Sql.no_lock("SELECT 1 WHERE ? = ''"))
            testing.work(app)
            job.signal("go", 1)
        [problem] = mq.examine()
        assert job.id in problem
        mq.repair()
        assert (job.status().state, mq.examine(), job.result()) == ("queued", [], 1)
