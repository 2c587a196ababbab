"""The commands of examples/service run as written, up to a worker on either database."""

import ast
import json
import re
import shlex
import sqlite3
import sys
from contextlib import closing

import psycopg
import pytest

from support.external import free_port

from . import pages
from .projects import new_database, run_blocks

EXAMPLE = pages.ROOT / "examples/service"
INSTRUCTIONS = ast.get_docstring(ast.parse((EXAMPLE / "shop/__init__.py").read_text()))

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell"),
]


@pytest.fixture(params=["postgres", "sqlite"])
def url(request):
    if request.param == "sqlite":
        yield re.search(r"`(sqlite\+.*?)`", INSTRUCTIONS)[1]
        return
    with new_database() as url:
        yield url


def test_every_command_runs(url, tmp_path):
    commands = INSTRUCTIONS.split("\n\n")[-1].replace("8000", str(free_port()))
    blocks = [("bash", f"cp -R {shlex.quote(str(EXAMPLE))}/. .\n{commands}\n")]
    folder = tmp_path / "copy"
    setting = url.replace("postgresql:", "postgresql+asyncpg:")
    assert "2 passed" in run_blocks(blocks, folder, DATABASE_URL=setting)

    [migration] = folder.glob("migrations/versions/*.py")
    assert "mqlite_" not in migration.read_text()
    records = [json.loads(line) for line in (folder / "worker.log").read_text().splitlines()]
    [sending] = [record for record in records if record["msg"] == "sending the receipt"]
    placed = json.loads((folder / "order.json").read_text())
    assert (sending["job_id"], sending["order"]) == (placed["job"], placed["order"])
    assert sending.keys() >= {"time", "level", "logger", "task", "queue", "attempt"}
    assert not [record for record in records if "mqlite.configure" in record["msg"]]
    files = [folder / "shop.db"] if url.startswith("sqlite") else []
    with closing(sqlite3.connect(*files) if files else psycopg.connect(url)) as connection:
        assert connection.execute("SELECT receipt_sent FROM orders").fetchall() == [(True,)]
    assert list(folder.glob("*.db")) == files
