"""The one-statement completion stores what the general path stores."""

import random
import sqlite3
from contextlib import closing

import psycopg
import pytest

import mqlite
from mqlite.engine.messages import plain_jobs
from support import postgres


def read_tables(url):
    schema = url.partition("schema=")[2]
    with closing(psycopg.connect(postgres.server()) if schema else sqlite3.connect(url)) as db:
        tables = {}
        for table in ("jobs", "messages", "payloads", "finished", "receipts", "job_properties"):
            cursor = db.execute(f"SELECT * FROM {schema or 'main'}.mqlite_{table}")
            names = [column[0] for column in cursor.description]
            random_columns = {"call_id": 0, "digest": 0}
            rows = [dict(zip(names, row, strict=True)) | random_columns for row in cursor]
            tables[table] = sorted(map(repr, rows))
        return tables


def run_jobs(url):
    choose = random.Random(7).choice
    with mqlite.open(url, clock=mqlite.ManualClock(10**12)) as mq:
        mq.create_queue("q")
        for number in range(60):
            options = [{}, {"ttl": 60}, {"unique": str(number)}, {"keep_arguments": False}]
            body, properties = "é" * choose([1, 600, 5000]), choose([{}, {"tenant": "a"}])
            mq.enqueue("q", body, id=str(number), properties=properties, **choose(options))
        while messages := mq.receive("q", max_messages=choose([1, 9])):
            results = [choose([None, 1, "café", ["x" * 300], "ü" * 20_000]) for _ in messages]
            mq.complete_batch("q", messages, results=results)
    return read_tables(url)


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_both_paths_store_the_same_rows(store, tmp_path, monkeypatch):
    first, second = (
        postgres.fresh_schema() if store == "postgres" else str(tmp_path / name) for name in "ab"
    )
    by_one_statement = run_jobs(first)
    monkeypatch.setattr(plain_jobs, "_MAX_RESULTS_BYTES", -1)
    assert run_jobs(second) == by_one_statement
    assert len(by_one_statement["jobs"]) == 60
