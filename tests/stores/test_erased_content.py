"""A full vacuum clears the copies that the database itself has made of erased content."""

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing

import psycopg
import pytest

import mqlite
from contract import customers
from mqlite.stores.sqlite.maintenance import disk_space
from mqlite.types.messages import MESSAGE_TEXT_FIELDS
from released import recordings
from released.history import source_of
from support import postgres
from support.patience import PATIENCE_S

MARKER = customers.MARKERS["acme"]
NAMES = {
    *MESSAGE_TEXT_FIELDS,
    "fifo_group",
    "event_id",
    "share",
    "name",
    "step_name",
    "limit_key",
    "unique_key",
    "former_key",
    "debounce_key",
}
"""Ids, keys and subjects keep their statistics."""


def test_the_write_ahead_log_is_emptied_unless_a_reader_prevents_it(tmp_path, monkeypatch):
    path = tmp_path / "mq.db"
    with (
        mqlite.open(path, clock=mqlite.ManualClock()) as mq,
        closing(sqlite3.connect(path)) as reader,
    ):
        mq.create_queue("q")
        mq.send("q", MARKER, group_id="7")
        reader.execute("BEGIN").execute("SELECT * FROM mqlite_messages").fetchall()
        mq.erase(queue="q", group_id="7")
        with monkeypatch.context() as patch:
            patch.setattr(disk_space, "DEFAULT_LOCK_TIMEOUT_S", 0.01)
            with pytest.warns(UserWarning, match="an open read"):
                mq.vacuum(full=True)
        reader.rollback()
        mq.vacuum(full=True)
        assert (tmp_path / "mq.db-wal").stat().st_size == 0
        mq.send("q")
    assert MARKER.encode() not in path.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [True, False])
def test_postgresql_keeps_no_samples(is_new):
    def sampled():
        rows = admin.execute(
            "SELECT attname, concat(most_common_vals, histogram_bounds) FROM pg_stats WHERE schemaname = %s",
            [schema],
        )
        found = {name for name, text in rows if MARKER in text or MARKER.encode().hex() in text}
        return found - NAMES

    def definitions():
        return admin.execute(f"""
            SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgrelid::regclass::text LIKE '{schema}.%'
            UNION SELECT concat(attname, attstorage, to_jsonb(a) ->> 'attcompression')
              FROM pg_attribute AS a WHERE attrelid = '{schema}.mqlite_payloads'::regclass
            UNION SELECT concat(table_name, column_name, data_type, collation_name, column_default)
              FROM information_schema.columns WHERE table_schema = '{schema}' ORDER BY 1
        """).fetchall()

    url = postgres.fresh_schema()
    schema = url.rpartition("schema=")[2]
    variables = {} if is_new else {"PYTHONPATH": str(source_of("0.7.0"))}
    command = [sys.executable, customers.__file__, url, "store"]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=PATIENCE_S)
    recordings.migrate(url)
    clock = mqlite.ManualClock(time.time_ns() // 10**6)
    with (
        mqlite.open(url, clock=clock) as mq,
        psycopg.connect(postgres.server(), autocommit=True) as admin,
    ):
        mq.vacuum()
        admin.execute(f"ALTER TABLE {schema}.mqlite_payloads ALTER body SET STORAGE MAIN")
        if admin.info.server_version >= 140_000:
            admin.execute(f"ALTER TABLE {schema}.mqlite_payloads ALTER body SET COMPRESSION pglz")
        before = definitions()
        if not is_new:
            assert sampled() >= {"body", "properties", "error"}
            admin.execute(
                f"CREATE VIEW {schema}.bodies AS SELECT body FROM {schema}.mqlite_messages"
            )
            with pytest.warns(UserWarning, match=r"mqlite_messages\.body; .*view"):
                mq.vacuum(full=True)
            admin.execute(f"DROP VIEW {schema}.bodies")
            mq.vacuum(full=True)
        assert sampled() == set()
        assert definitions() == before
        assert not mq.erase(properties={"tenant": "acme"}).left
    subprocess.run([*command[:-1], "retry"], check=True, timeout=PATIENCE_S)
