"""Only the right commands upgrade a database, and an upgrade happens completely or not at all."""

import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pytest

import mqlite
from mqlite import testing
from mqlite.cli import main
from mqlite.engine.migrations import Migration, load_migrations
from mqlite.stores.sqlite.processes import registry
from released import recordings
from released.history import PREVIOUS_FORMAT
from support import postgres
from support.databases import READING, objects, outbox, rows, schema_of
from support.patience import PATIENCE_S, eventually, start
from support.pooler import pooler

pytestmark = pytest.mark.costly

ADVICE = "run `mqlite migrate`"
KILLED_AT_THE_END = """
import os, sys
from mqlite.cli import main
from mqlite.engine.migrations import Migration

Migration.python_step = lambda self, execute: os.kill(os.getpid(), 9)
main(["migrate", "--db", sys.argv[1]])
"""
PAUSED_AT_THE_END = """
import sys
from mqlite.cli import main
from mqlite.engine.migrations import Migration
from mqlite.stores import migration_progress

migration_progress._FIRST_REPORT_S = migration_progress._REPORT_INTERVAL_S = 0.1
Migration.python_step = lambda self, execute: input()
sys.exit(main(["migrate", "--db", sys.argv[1]]))
"""
SELECT_EXCLUSIVE_LOCK = """
    SELECT 1 FROM pg_locks WHERE relation = 'mqlite_messages'::regclass AND mode = 'AccessExclusiveLock'
"""


def on(*stores):
    return pytest.mark.parametrize("store", stores)


@pytest.fixture(params=["file", "postgres", "libsql"])
def store(request):
    return request.param


@pytest.fixture
def release():
    return PREVIOUS_FORMAT


@pytest.fixture
def earlier(release, store, tmp_path):
    with recordings.loaded(release, store, tmp_path) as url:
        yield url


def contents(url):
    """Returns all rows, by table."""
    is_postgres = url.startswith("postgresql")
    select = (
        f"SELECT tablename::text FROM pg_tables WHERE schemaname = '{schema_of(url)}'"
        if is_postgres
        else "SELECT name FROM sqlite_master WHERE type = 'table'"
    )
    tables = {name: rows(url, f"SELECT * FROM {name}") for (name,) in rows(url, select)}
    return {name: sorted(map(repr, found)) for name, found in tables.items()}, objects(url)


def run_at_the_end(monkeypatch, step):
    """Makes `step` follow the script of the last migration."""
    last, own_step = load_migrations()[-1], Migration.python_step.fget
    replaced = property(lambda each: step if each == last else own_step(each))
    monkeypatch.setattr(Migration, "python_step", replaced)


def test_commands_that_read_or_copy_name_the_command(earlier, tmp_path, capsys):
    before = contents(earlier)
    for command in (*READING, "health", "console --no-browser"):
        assert main([*command.split(), "--db", earlier]) == 1, command
        assert ADVICE in capsys.readouterr().err, command
    mqlite.open(other := str(tmp_path / "other.db")).close()
    for source, target in (earlier, str(tmp_path / "copy.db")), (other, earlier):
        assert main(["copy", source, target]) == 1
        assert ADVICE in capsys.readouterr().err
    assert contents(earlier) == before


@on("postgres", "libsql")
def test_no_program_upgrades_a_server(earlier, capsys):
    before = contents(earlier)
    with pytest.raises(mqlite.SchemaMismatch, match=ADVICE):
        mqlite.open(earlier)
    with pytest.raises(mqlite.SchemaMismatch, match=ADVICE):
        testing.open_file(earlier)
    with (
        closing(mqlite.App(lambda: mqlite.open(earlier))) as app,
        pytest.raises(mqlite.SchemaMismatch, match=ADVICE),
    ):
        app.task(name="task")(lambda: None).enqueue()
    for command in ("send orders x", "create-queue new", "doctor", "doctor --repair", "vacuum"):
        assert main([*command.split(), "--db", earlier]) == 1, command
        assert ADVICE in capsys.readouterr().err, command
    assert contents(earlier) == before


@on("postgres")
@pytest.mark.parametrize("release", ["0.13.0"])
def test_a_table_that_a_restore_has_left_behind_is_replaced(earlier):
    postgres.rows(earlier, "CREATE TABLE mqlite_group_floors AS SELECT 1 AS seq")
    recordings.migrate(earlier)
    assert postgres.rows(earlier, "SELECT queue_id FROM mqlite_group_floors") == []


@on("postgres")
def test_a_migration_works_through_a_pooler(earlier):
    with pooler(1) as url:
        pooled = url.replace("/postgres?", f"{urlsplit(earlier).path}?")
        recordings.migrate(f"{pooled}schema={schema_of(earlier)}")
    with mqlite.open(earlier) as mq:
        assert mq.examine() == []


@on("file", "postgres")
def test_an_outbox_names_the_command(earlier):
    before = contents(earlier)
    advice = f"earlier version.*{ADVICE}"
    with pytest.raises(mqlite.SchemaMismatch, match=advice), outbox(earlier) as box:
        box.send("orders", "refused")
    assert contents(earlier) == before


@on("file")
def test_a_listing_or_the_setting_keeps_a_program_from_upgrading_a_file(
    earlier, tmp_path, monkeypatch
):
    before = contents(earlier)
    source = f"import mqlite\napp = mqlite.App({earlier!r})\napp.prepare()\napp.close()"
    (tmp_path / "opens_at_import.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    assert main(["jobs", "list", "--app", "opens_at_import:app"]) != 0
    monkeypatch.setenv("MQLITE_MIGRATE", "off")
    with pytest.raises(mqlite.SchemaMismatch, match=ADVICE):
        mqlite.open(earlier)
    assert contents(earlier) == before
    recordings.migrate(earlier)
    mqlite.open(earlier).close()


@pytest.mark.parametrize("release", [PREVIOUS_FORMAT, "0.2.0"])
def test_a_migration_that_fails_at_its_end_changes_nothing(earlier, monkeypatch, capsys):
    before = contents(earlier)
    with monkeypatch.context() as patch:
        run_at_the_end(patch, lambda execute: execute("SELECT no_such_column FROM mqlite_jobs", ()))
        assert main(["migrate", "--db", earlier]) == 1
    assert "no_such_column" in capsys.readouterr().err
    assert contents(earlier) == before
    recordings.migrate(earlier)
    assert main(["doctor", "--db", earlier]) == 0


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="sends SIGKILL")
def test_a_migration_that_is_killed_changes_nothing(earlier):
    before = contents(earlier)
    killed = subprocess.run([sys.executable, "-c", KILLED_AT_THE_END, earlier], timeout=PATIENCE_S)
    assert killed.returncode == -signal.SIGKILL
    assert contents(earlier) == before
    recordings.migrate(earlier)
    assert main(["doctor", "--db", earlier]) == 0


@pytest.mark.slow
def test_a_long_migration_shows_that_it_is_working(earlier):
    command = [sys.executable, "-c", PAUSED_AT_THE_END, earlier]
    pipes = dict.fromkeys(("stdin", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as process:
        reports = [process.stderr.readline() for _ in range(2)]
        _, rest = process.communicate("\n", timeout=PATIENCE_S)
    assert all(each.startswith("still upgrading") for each in reports)
    assert (process.returncode, rest.count("was upgraded from migration 40")) == (0, 1)


@on("postgres")
def test_a_program_waits_for_a_running_migration(earlier):
    command = [sys.executable, "-c", PAUSED_AT_THE_END, earlier]
    pipes = dict.fromkeys(("stdin", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as process:
        eventually(lambda: rows(earlier, SELECT_EXCLUSIVE_LOCK))
        opening = start(mqlite.open, earlier)
        eventually(lambda: rows(earlier, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        process.communicate("\n", timeout=PATIENCE_S)
    opening.result().close()


@on("postgres", "libsql")
def test_commands_that_start_together_migrate_once(earlier):
    command = [sys.executable, "-m", "mqlite", "migrate", "--db", earlier]
    processes = [
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        for _ in range(3)
    ]
    printed = [each.communicate(timeout=PATIENCE_S)[0] for each in processes]
    assert [each.returncode for each in processes] == [0, 0, 0]
    assert sorted("nothing to do" in text for text in printed) == [False, True, True]
    assert "".join(printed).count("was upgraded") == 1


@on("file")
def test_other_programs_wait_for_as_long_as_a_file_is_upgraded(earlier, monkeypatch, caplog):
    def pause(_):
        is_upgrading.set()
        eventually(lambda: hours[0] >= 10)
        is_upgrading.clear()

    def monotonic():
        hours[0] += is_upgrading.is_set()
        return hours[0] * 3600 + time.monotonic()

    is_upgrading, hours = threading.Event(), [0]
    run_at_the_end(monkeypatch, pause)
    monkeypatch.setattr(registry, "monotonic", monotonic)
    first = start(mqlite.open, earlier)
    assert is_upgrading.wait(PATIENCE_S)
    with mqlite.open(earlier), first.result():
        assert caplog.text.count("waiting for another process, which is upgrading") == 1
        assert caplog.text.count("was upgraded") == 1


@on("file")
@pytest.mark.parametrize("release", ["0.11.0"])
def test_views_and_triggers_of_the_application_survive(earlier):
    with closing(sqlite3.connect(earlier)) as connection:
        connection.executescript("""
            CREATE TABLE orders (id);
            CREATE VIEW groups AS SELECT line AS name FROM mqlite_messages WHERE line <> '';
            CREATE VIEW broken AS SELECT * FROM dropped_long_ago;
            CREATE TRIGGER audit AFTER INSERT ON orders BEGIN INSERT INTO missing VALUES (own()); END;
        """)
    groups = rows(earlier, "SELECT name FROM groups")
    recordings.migrate(earlier)
    assert rows(earlier, "SELECT name FROM groups") == groups != []
    assert {("broken",), ("audit",)} <= {*objects(earlier)}


@on("file")
@pytest.mark.parametrize("release", [PREVIOUS_FORMAT, "0.5.0", "989c3f9"])
def test_an_earlier_file_is_backed_up_and_restored_unchanged(earlier, tmp_path, capsys):
    before, backup = contents(earlier), str(tmp_path / "backup.db")
    for command in (["backup", backup], ["backup", "--verify", backup], ["doctor"]):
        assert main([*command, "--db", earlier]) == 0
    assert "only its pages were checked" in capsys.readouterr().err
    assert contents(earlier) == contents(backup) == before
    recordings.migrate(earlier)
    assert main(["restore", backup, "--db", earlier]) == 0
    # The restore has advanced the sequence numbers, and changed nothing else.
    where = "WHERE name = 'mqlite_messages'"
    [(last,)] = rows(backup, f"SELECT seq FROM sqlite_sequence {where}")
    assert rows(
        earlier, f"UPDATE sqlite_sequence SET seq = {last} {where} AND seq > 1e15 RETURNING 1"
    )
    assert contents(earlier) == before


@pytest.mark.parametrize("release", ["0.11.0"])
def test_a_key_that_has_lost_its_queues_allows_nothing(earlier):
    [(key_id,)] = rows(earlier, "DELETE FROM mqlite_key_queues RETURNING key_id")
    recordings.migrate(earlier)
    with mqlite.open(earlier) as mq:
        limited = {key.id: key.queues for key in mq.list_keys().keys if key.queues is not None}
    assert {id_: [*queues] for id_, queues in limited.items()} == {key_id: []}


@on("postgres")
@pytest.mark.parametrize("release", [PREVIOUS_FORMAT, "0.11.0", "0.6.0", "0.2.0", "d760b04"])
def test_an_upgraded_schema_equals_a_new_one(earlier, release):
    def describe(url):
        with psycopg.connect(url.rpartition("&schema=")[0]) as connection:
            found = connection.execute(select, {"schema": url.rpartition("=")[2]})
            return {text.replace(f"{url.rpartition('=')[2]}.", "") for (text,) in found}

    select = """
        SELECT concat_ws(' ', table_name, column_name, data_type, column_default, is_nullable)
          FROM information_schema.columns WHERE table_schema = %(schema)s
        UNION ALL SELECT pg_get_indexdef(indexrelid) || indisvalid FROM pg_index JOIN pg_class ON oid = indexrelid
         WHERE relnamespace = to_regnamespace(%(schema)s)
        UNION ALL SELECT proname FROM pg_proc WHERE pronamespace = to_regnamespace(%(schema)s)
        UNION ALL SELECT trigger_name FROM information_schema.triggers WHERE trigger_schema = %(schema)s
    """
    # Releases before 0.12 built these two in the background, where a build could be skipped or interrupted.
    with psycopg.connect(earlier.rpartition("&schema=")[0]) as connection:
        if release != PREVIOUS_FORMAT:
            connection.execute("""
            DROP INDEX IF EXISTS mqlite.mqlite_messages_overtaken, mqlite.mqlite_jobs_unindexed;
            UPDATE pg_index SET indisvalid = false WHERE indexrelid = to_regclass('mqlite.mqlite_jobs_task')
        """)
    recordings.migrate(earlier)
    recordings.migrate(new := postgres.fresh_schema())
    assert describe(earlier) == describe(new)
