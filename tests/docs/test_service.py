"""The guide to a service runs as written, from an empty folder to a worker on either database."""

import json
import re
import shlex
import sqlite3
import sys
from contextlib import closing
from importlib.metadata import distribution
from pathlib import Path

import psycopg
import pytest

from support.external import free_port

from . import pages
from .projects import new_database, run_blocks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell"),
]


@pytest.fixture(params=["postgres", "sqlite"])
def url(request):
    if request.param == "sqlite":
        yield re.search(r"`(sqlite\+.*?)`", pages.text("docs/service.md"))[1]
        return
    with new_database() as url:
        yield url


def test_every_block_runs(url, tmp_path):
    text = pages.text("docs/service.md").replace("8000", str(free_port()))
    (_, setup), *blocks = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    # This environment stands in for the one that the first block installs.
    for package in shlex.split(re.search(r"pip install (.*)", setup)[1]):
        assert distribution(Path(package.partition("[")[0]).name)
    folder = tmp_path / "empty"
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
