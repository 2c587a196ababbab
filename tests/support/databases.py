"""A database of each kind, and direct access to its tables."""

import sqlite3
from contextlib import closing, contextmanager

import psycopg
import pytest

import mqlite
from support import libsql, postgres

READING = (
    *("status", "observe", "list", "list-subscriptions", "topics list", "metrics q", "peek q"),
    *("jobs list", "jobs list --task report", "jobs show done", "jobs wait done", "attempts done"),
    *("failure-groups", "task-stats", "workers list", "schedules list", "key list"),
    *("bulk delete --state completed --dry-run", "bulk retry --queue q --dry-run"),
    *("jobs list --prop tenant=a", "bulk delete --jobs-only --prop tenant=a --dry-run"),
    *("tasks paused", "limits list"),
    *("redrive q --dry-run", "purge-dlq q --dry-run"),
)
"""Commands that only read, for a database that `fill` has filled."""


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


@contextmanager
def outbox(url):
    is_server = url.startswith("postgresql")
    connection = (
        psycopg.connect(url.rpartition("&schema=")[0]) if is_server else sqlite3.connect(url)
    )
    with closing(connection), connection:
        yield mqlite.outbox(connection, schema=schema_of(url) if is_server else "public")


@pytest.fixture(params=["file", "postgres", "libsql"])
def url(request, tmp_path):
    if request.param == "libsql":
        with libsql.sqlite_server(tmp_path / "server.db") as server:
            yield server.url
    else:
        yield postgres.fresh_schema() if request.param == "postgres" else str(tmp_path / "mq.db")
