"""A failure of a database server is reported as one, not as that of a file."""

from __future__ import annotations

from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

import mqlite
from support import libsql, postgres


def failed_send(mq: mqlite.Embedded) -> set[tuple[str, str, int | None]]:
    with pytest.raises(mqlite.Unavailable):
        mq.send("q", "x")
    return {
        (each.error_code, each.last_error.category, each.last_error.http_status)
        for each in mq.observe().storage.operations
        if each.last_error
    }


def test_libsql_refuses_the_token(tmp_path: Path) -> None:
    with (
        libsql.sqlite_server(tmp_path / "remote.db") as remote,
        mqlite.open(remote.url, clock=mqlite.ManualClock()) as mq,
    ):
        mq.create_queue("q")
        mq.send("q", "x")
        remote.token = "another-token"
        assert failed_send(mq) >= {("connection", "authentication", 401)}


@pytest.mark.slow
def test_postgresql_refuses_connections() -> None:
    role = f"role_{uuid4().hex}"
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {role} LOGIN SUPERUSER")
        url = postgres.fresh_schema().replace("user=postgres", f"user={role}")
        with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
            mq.create_queue("q")
            mq.send("q", "x")
            admin.execute(f"ALTER ROLE {role} NOLOGIN")
            admin.execute(
                "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = %s",
                [role],
            )
            assert failed_send(mq) >= {("connection", "unavailable", None)}
