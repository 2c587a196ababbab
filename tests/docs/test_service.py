"""The guide to a service runs as written, from an empty folder to a worker on either database."""

import json
import os
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from importlib.metadata import distribution
from pathlib import Path

import psycopg
import pytest

import postgres
from external import free_port
from patience import PATIENCE_S

from . import pages

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell"),
]


@pytest.fixture(params=["postgres", "sqlite"])
def url(request):
    if request.param == "sqlite":
        yield re.search(r"`(sqlite\+.*?)`", pages.text("docs/service.md"))[1]
        return
    name = f"shop_{os.getpid()}"
    with psycopg.connect(postgres.server(), autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
        yield postgres.server().replace("/postgres?", f"/{name}?")
        server.execute(f"DROP DATABASE {name} WITH (FORCE)")


def test_every_block_runs(url, tmp_path):
    text = pages.text("docs/service.md").replace("8000", str(free_port()))
    (_, setup), *blocks = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    # This environment stands in for the one that the first block installs.
    for package in shlex.split(re.search(r"pip install (.*)", setup)[1]):
        assert distribution(Path(package.partition("[")[0]).name)
    script = [
        block if language == "bash" else f"cat > {block.split()[1]} <<'END'\n{block}END\n"
        for language, block in blocks
    ]
    environment = {
        name: value for name, value in os.environ.items() if not re.match("MQLITE_|PYTEST_", name)
    }
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    environment["DATABASE_URL"] = url.replace("postgresql:", "postgresql+asyncpg:")
    folder, output = tmp_path / "empty", tmp_path / "output"
    folder.mkdir()
    with (
        output.open("w") as file,
        subprocess.Popen(
            ["bash", "-euc", "".join(script)],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        ) as shell,
    ):
        try:
            code = shell.wait(8 * PATIENCE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert code == 0, output.read_text()
    assert "2 passed" in output.read_text()

    [migration] = folder.glob("migrations/versions/*.py")
    assert "mqlite_" not in migration.read_text()
    records = [json.loads(line) for line in (folder / "worker.log").read_text().splitlines()]
    [sending] = [record for record in records if record["msg"] == "sending the receipt"]
    placed = json.loads((folder / "order.json").read_text())
    assert (sending["job_id"], sending["order"]) == (placed["job"], placed["order"])
    assert sending.keys() == json.loads(re.search(r"^    (\{.*)", text, re.MULTILINE)[1]).keys()
    assert not [record for record in records if "mqlite.configure" in record["msg"]]
    files = [folder / "shop.db"] if url.startswith("sqlite") else []
    with closing(sqlite3.connect(*files) if files else psycopg.connect(url)) as connection:
        assert connection.execute("SELECT receipt_sent FROM orders").fetchall() == [(True,)]
    assert list(folder.glob("*.db")) == files
