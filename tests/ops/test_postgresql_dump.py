"""The commands of "Dump and restore" in docs/postgresql.md, run with that page's roles."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

import mqlite
from docs import pages
from support import cluster, external

pytestmark = pytest.mark.slow

PAGE = "docs/postgresql.md"


def url(server: cluster.Cluster, role: str) -> str:
    return f"postgresql:///app?host={server.folder}&user={role}"


def queue(server: cluster.Cluster, role: str = "mqlite_app") -> str:
    return f"{url(server, role)}&schema=mqlite"


@contextmanager
def server_with_roles() -> Iterator[cluster.Cluster]:
    """Roles belong to a whole server, so these tests cannot use the shared one."""
    if cluster.programs() is None:
        external.missing("PostgreSQL")
    [roles] = re.findall(r"(?s)```sql\n(.*?)```", pages.section(PAGE, "Roles"))
    with cluster.Cluster(fsync="off") as server:
        for database, script in (
            (server.url, "CREATE DATABASE app"),
            (url(server, "postgres"), roles),
        ):
            with psycopg.connect(database, autocommit=True) as admin:
                admin.execute(script)
        yield server


@pytest.fixture
def old() -> Iterator[cluster.Cluster]:
    with server_with_roles() as server:
        mqlite.open(queue(server, "mqlite_owner")).close()
        with mqlite.open(queue(server)) as mq:
            mq.create_queue("q")
            mq.send("q", "dumped")
        yield server


def run(block: str, server: cluster.Cluster, folder: Path, **variables: str) -> None:
    path = [str(server.programs), str(Path(sys.executable).parent), os.environ["PATH"]]
    environment = external.libraries() | variables | {"PATH": os.pathsep.join(path)}
    subprocess.run(["bash", "-euc", block], cwd=folder, env=environment, check=True)


def blocks() -> list[str]:
    return re.findall(r"(?s)```bash\n(.*?)```", pages.section(PAGE, "Dump and restore"))


def dump(server: cluster.Cluster, folder: Path, role: str) -> None:
    run(blocks()[0], server, folder, OLD=url(server, role))


def restore(server: cluster.Cluster, folder: Path) -> None:
    urls = {"ADMIN": url(server, "postgres"), "NEW": url(server, "mqlite_owner")}
    run(blocks()[1], server, folder, QUEUE=queue(server, "mqlite_owner"), **urls)


def texts(database: str) -> list[str]:
    with mqlite.open(database) as mq:
        return [message.text for message in mq.peek("q")]


def test_the_applications_dump_is_restored_on_a_new_server(
    old: cluster.Cluster, tmp_path: Path
) -> None:
    dump(old, tmp_path, "mqlite_app")
    with server_with_roles() as new:
        restore(new, tmp_path)
        with mqlite.open(queue(new)) as mq:
            mq.send("q", "later")
            messages = mq.receive("q", max_messages=2)
            assert [message.text for message in messages] == ["dumped", "later"]
            mq.complete_batch("q", messages)
            assert mq.examine() == []


def test_two_restores_in_place_keep_what_each_replaces(
    old: cluster.Cluster, tmp_path: Path
) -> None:
    dump(old, tmp_path, "mqlite_owner")
    for text in ("first", "second"):
        with mqlite.open(queue(old)) as mq:
            mq.send("q", text)
        time.sleep(1)  # The name of the replaced schema counts whole seconds.
        restore(old, tmp_path)
        assert texts(queue(old)) == ["dumped"]
    with psycopg.connect(url(old, "mqlite_owner"), autocommit=True) as owner:
        kept = (
            "SELECT nspname::text FROM pg_namespace WHERE nspname LIKE 'mqlite_before%' ORDER BY 1"
        )
        names = [name for (name,) in owner.execute(kept)]
        for name, text in zip(names, ("first", "second"), strict=True):
            owner.execute(f"ALTER SCHEMA mqlite RENAME TO instead_of_{text}")
            owner.execute(f"ALTER SCHEMA {name} RENAME TO mqlite")
            assert texts(queue(old)) == ["dumped", text]
