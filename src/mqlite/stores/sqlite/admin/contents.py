"""Summarizes what a database file holds, for the report of a restore.

The file may have the schema of any release, and the first release had no jobs.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from mqlite.stores.sqlite.file.migration_ledger import read_file_ledger

_COUNT_QUEUES: Final = "SELECT kind, count(*) FROM mqlite_queues GROUP BY kind"
_COUNT_MESSAGES: Final = "SELECT state, count(*) FROM mqlite_messages GROUP BY state"
_COUNT_JOBS: Final = """
    SELECT CASE WHEN phase IN ('completed', 'failed', 'canceled') THEN phase ELSE 'unfinished' END,
           count(*)
    FROM mqlite_jobs GROUP BY 1
"""
_SELECT_VALID_KEYS: Final = """
    SELECT id, name FROM mqlite_keys
    WHERE revoked_at = 0 AND (expires_at = 0 OR expires_at > ?) ORDER BY created_at, id
"""
_SELECT_APPLICATION_TABLES: Final = """
    SELECT name FROM sqlite_master
    WHERE type = 'table' AND substr(name, 1, 7) NOT IN ('mqlite_', 'sqlite_')
      AND substr(name, 1, 12) <> '_litestream_'
    ORDER BY name
"""


class FileContents(NamedTuple):
    queues: int
    subscriptions: int
    messages: dict[str, int]
    """The number of messages in each state, including those that carry jobs."""
    jobs: dict[str, int]
    """The numbers of unfinished, completed, failed and canceled jobs."""
    valid_keys: dict[str, str]
    """The names of the access keys that are neither revoked nor expired, by id."""
    application_tables: list[str]
    needs_migration: bool


def read_contents(connection: sqlite3.Connection, now: int) -> FileContents:
    """Raises SchemaMismatch, sqlite3.Error."""
    ledger = read_file_ledger(connection)
    queues = dict(connection.execute(_COUNT_QUEUES))
    return FileContents(
        queues=queues.get("queue", 0),
        subscriptions=queues.get("subscription", 0),
        messages=dict(connection.execute(_COUNT_MESSAGES)),
        jobs=dict(connection.execute(_COUNT_JOBS)) if "mqlite_jobs" in ledger.tables else {},
        valid_keys=dict(connection.execute(_SELECT_VALID_KEYS, (now,))),
        application_tables=[name for (name,) in connection.execute(_SELECT_APPLICATION_TABLES)],
        needs_migration=bool(ledger.pending),
    )
