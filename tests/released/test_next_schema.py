"""This version next to a pretended later one, which has added columns and fields everywhere.

If a release does add a column, these rules hold:

- The column is nullable or has a default, and NULL means "unknown". The previous release keeps a
  new value only in `mqlite_jobs`, and leaves it stale after a debounce.
- Its name is new among the tables that are joined with its own, and is no alias in a released
  statement, such as `value`, `place` or `queue`.
- On PostgreSQL, each transaction alters one table, with a short lock timeout. A backup blocks the
  migration.
- On a file, each column is committed separately, because SQLite can scan the table for each.
"""

import json
import urllib.request
from types import SimpleNamespace

import msgspec
import pytest

import mqlite
from mqlite import testing
from mqlite.cli import main
from mqlite.stores.copied_tables import BOOKKEEPING_TABLES, tables_to_copy
from mqlite.wire import codec
from released import filling
from released.test_additions import READING, fill, objects, outbox, rows, url as url

LATER = {"later": {"any": [1]}}


def migrate_to_next(url):
    known = {*BOOKKEEPING_TABLES, *(table.name for table in tables_to_copy())}
    rows(url, f"INSERT INTO mqlite_additions VALUES (900, 'next', '', 0, '{mqlite.__version__}')")
    for (table,) in objects(url):
        if table in known:
            rows(url, f"ALTER TABLE {table} ADD COLUMN later INTEGER NOT NULL DEFAULT 7")
    rows(url, "ALTER TABLE mqlite_jobs ADD COLUMN optional TEXT")


@pytest.mark.costly
def test_every_feature_works_with_later_columns(url, capsys):
    clock = mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        # A running process has prepared its statements before the migration.
        mq.create_queue("warm")
        for number in range(12):
            if number == 10:
                migrate_to_next(url)
            job = mq.enqueue("warm", "x", properties={"tenant": "a"})
            mq.receive("warm")[0].complete(result=number)
            assert mq.wait_job(job) == number
        filling.fill(mq)
        before = filling.contents(mq)
    with mqlite.open(url, clock=clock) as mq:
        assert filling.contents(mq)["queues"].keys() == before["queues"].keys()
        clock.advance(40 * 24 * 3_600_000)
        mq.maintain()
        assert mq.examine() == []
    fill(url)
    if not url.startswith("http"):
        with outbox(url) as joined:
            joined.enqueue("q", "joined", unique="key")
    for command in (*READING, "migrate", "doctor", "doctor --repair"):
        assert main([*command.split(), "--db", url]) == 0, (command, capsys.readouterr().err)
    assert rows(url, "SELECT DISTINCT later FROM mqlite_jobs") == [(7,)]


def test_copy_refuses_the_columns_that_it_would_lose(url, tmp_path, capsys):
    fill(url)
    migrate_to_next(url)
    assert main(["copy", url, str(tmp_path / "copy.db")]) == 1
    assert "mqlite_jobs.optional" in capsys.readouterr().err
    assert not (tmp_path / "copy.db").exists()


@pytest.mark.costly
def test_a_backup_keeps_later_columns(tmp_path):
    url, backup = str(tmp_path / "mq.db"), str(tmp_path / "backup.db")
    fill(url)
    migrate_to_next(url)
    assert main(["backup", backup, "--db", url]) == main(["backup", "--verify", backup]) == 0
    assert rows(backup, "SELECT DISTINCT later FROM mqlite_jobs") == [(7,)]


@pytest.mark.parametrize(
    ("change", "is_recorded"),
    [
        ("ADD COLUMN mine TEXT", False),
        ("ADD COLUMN required TEXT NOT NULL", True),
        ("RENAME COLUMN cron TO renamed", True),
    ],
)
@pytest.mark.costly
def test_any_other_change_of_a_files_table_is_refused(tmp_path, change, is_recorded):
    url = str(tmp_path / "mq.db")
    fill(url)
    if is_recorded:
        migrate_to_next(url)
    rows(url, f"ALTER TABLE mqlite_schedules {change}")
    with pytest.raises(mqlite.SchemaMismatch, match="mqlite_schedules is altered"):
        mqlite.open(url)


def test_a_stored_schedule_with_later_fields_runs_and_keeps_them(tmp_path):
    url, clock = str(tmp_path / "mq.db"), mqlite.ManualClock()
    message = msgspec.msgpack.encode({"body": b"\xff", **LATER})
    job = msgspec.msgpack.encode({"limit": {"key": "k", "concurrency": 1, **LATER}, **LATER})
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q")
        mq.create_schedule("tick", queue="q", cron="* * * * *")
        rows(url, f"UPDATE mqlite_schedules SET message = x'{message.hex()}', job = x'{job.hex()}'")
        assert mq.list_schedules()[0].job.limit == mqlite.limit("k", concurrency=1)
        clock.advance(60_000)
        mq.maintain()
        assert [each.body for each in mq.receive("q")] == [b"\xff"]
    assert rows(url, "SELECT message, job FROM mqlite_schedules") == [(message, job)]


def test_a_task_ignores_a_later_field_but_not_a_mistake():
    app = mqlite.App()
    app.task(name="resize")(lambda width=1: width)
    bodies = [
        {"kwargs": {"width": 2}, **LATER},
        {"size": 2},
        {"args": [], "width": 2},
        {"args": [], "kwarg": {"width": 2}},
    ]
    with testing.open_app(app) as mq:
        mq.create_queue("default")
        jobs = [mq.enqueue("default", json=body, subject="resize") for body in bodies]
        testing.work(app)
        later, *mistakes = map(mq.get_job, jobs)
    assert later.result == 2
    assert all("InvalidPayload" in job.error for job in mistakes)


def add_later_fields(value, data):
    """Adds a field to each object in `data` that encodes a struct of `value`."""
    if isinstance(value, msgspec.Struct) and isinstance(data, dict):
        for name, key in zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True):
            add_later_fields(getattr(value, name), data.get(key))
        data.update(LATER)
    elif isinstance(value, list | tuple) and data:
        for pair in zip(value, data, strict=True):
            add_later_fields(*pair)
    return data


@pytest.mark.costly
def test_a_client_ignores_later_fields_and_requests_stay_strict(monkeypatch):
    def encode_as_later(response):
        responses.append(response)
        return encode(add_later_fields(response, json.loads(encode(response))))

    encode, clock, responses = msgspec.json.encode, mqlite.ManualClock(), []
    with (
        mqlite.open(":memory:", clock=clock) as mq,
        mq.serving(tokens=["token-of-the-next-version"]) as address,
        mqlite.connect(address, token="token-of-the-next-version", clock=clock) as client,
    ):
        notes = filling.fill(mq)
        expected = filling.contents(client), client.get_message("news", notes["published"])
        monkeypatch.setattr(codec, "_encoder", SimpleNamespace(encode=encode_as_later))
        assert (
            filling.contents(client),
            client.get_message("news", notes["published"]),
        ) == expected
        assert len(responses) > 20

        body = json.dumps({"queue": "paused", "messages": [LATER]}).encode()
        headers = {"Authorization": "Bearer token-of-the-next-version"}
        request = urllib.request.Request(f"{address}/mqlite.v1.QueueService/Send", body, headers)
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(request)
        with refused.value as response:
            error = json.load(response)
    assert "unknown field `later`" in error["message"]


def test_an_on_cancel_job_with_later_fields_is_enqueued(tmp_path):
    path = str(tmp_path / "mq.db")
    with mqlite.open(path, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        undo = mqlite.job("q", "refund", limit=mqlite.limit("k", concurrency=1))
        [first] = mq.enqueue_batch(mqlite.chain(mqlite.job("q"), on_cancel=undo))
        [(stored,)] = rows(path, "SELECT job FROM mqlite_cancel_calls")
        later = json.dumps(add_later_fields(undo, json.loads(stored))).encode()
        rows(path, f"UPDATE mqlite_cancel_calls SET job = x'{later.hex()}'")
        mq.cancel_job(first)
        mq.maintain()
        assert [each.text for each in mq.receive("q")] == ["refund"]
