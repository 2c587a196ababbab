"""Who may create the tables, and what a changed or later schema allows."""

import pytest

import mqlite
from mqlite import testing
from mqlite.cli import main
from support import databases
from support.databases import READING, fill, objects, outbox, rows

url = databases.url
WITH_OUTBOX = pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)


@pytest.mark.parametrize("url", ["postgres", "libsql"], indirect=True)
def test_reading_commands_create_no_queue_on_a_server(url, capsys):
    for command in (*READING, "doctor", "console --no-browser"):
        assert main([*command.split(), "--db", url]) == 1
        assert "holds no queue" in capsys.readouterr().err
    assert objects(url) == []


@pytest.mark.costly
def test_a_setting_leaves_the_creation_to_the_command(url, monkeypatch):
    monkeypatch.setenv("MQLITE_MIGRATE", "Off")
    with pytest.raises(mqlite.SchemaMismatch, match="holds no queue, and MQLITE_MIGRATE is off"):
        mqlite.open(url)
    assert main(["migrate", "--db", url]) == 0
    mqlite.open(url).close()
    monkeypatch.setenv("MQLITE_MIGRATE", "never")
    with pytest.raises(mqlite.InvalidArgument, match="MQLITE_MIGRATE must be on"):
        mqlite.open(url)


def test_the_setting_spares_test_databases(monkeypatch, tmp_path):
    monkeypatch.setenv("MQLITE_MIGRATE", "off")
    with testing.open_memory() as memory, testing.open_file(tmp_path / "test.db") as file:
        assert memory.list_queues() == file.list_queues() == []


def test_a_later_schema_is_refused(url, tmp_path, capsys):
    fill(url)
    rows(url, "INSERT INTO mqlite_ledger VALUES (900, 'later', '', 0) RETURNING version")
    with pytest.raises(mqlite.SchemaMismatch, match="upgrade the package"):
        mqlite.open(url)
    for command in (
        ["migrate", "--db", url],
        ["doctor", "--db", url],
        ["copy", url, str(tmp_path / "copy.db")],
    ):
        assert main(command) == 1
        assert "upgrade the package" in capsys.readouterr().err
    if not url.startswith("http"):
        with (
            pytest.raises(mqlite.SchemaMismatch, match="upgrade the package"),
            outbox(url) as joined,
        ):
            joined.send("q", "refused")


def test_copy_refuses_a_column_that_it_would_lose(url, tmp_path, capsys):
    fill(url)
    rows(url, "ALTER TABLE mqlite_jobs ADD COLUMN mine TEXT")
    assert main(["copy", url, str(tmp_path / "copy.db")]) == 1
    assert "mqlite_jobs" in capsys.readouterr().err
    assert not (tmp_path / "copy.db").exists()


@pytest.mark.parametrize("change", ["ADD COLUMN mine TEXT", "RENAME COLUMN cron TO renamed"])
@pytest.mark.costly
def test_a_file_with_a_changed_table_is_refused(tmp_path, change):
    fill(url := str(tmp_path / "mq.db"))
    rows(url, f"ALTER TABLE mqlite_schedules {change}")
    with pytest.raises(mqlite.SchemaMismatch, match="mqlite_schedules is altered"):
        mqlite.open(url)
