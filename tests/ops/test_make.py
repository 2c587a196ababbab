"""`make serve` runs a local broker whose database only its own user can read."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import mqlite

ROOT = Path(__file__).parents[2]


@contextmanager
def served(data: Path) -> Iterator[None]:
    """`make serve` with this environment as it is, ready until the block ends."""
    command = ["make", "-o", f"{sys.prefix}/serving", "serve", f"VENV={sys.prefix}"]
    command += [f"DATA={data}", "ADDR=127.0.0.1:0"]
    with subprocess.Popen(
        command, cwd=ROOT, stderr=subprocess.PIPE, text=True, umask=0o022, start_new_session=True
    ) as process:
        assert process.stderr is not None
        try:
            assert any(line.startswith("ready: ") for line in process.stderr)
            yield
        finally:
            os.killpg(process.pid, signal.SIGTERM)
            process.stderr.read()


@pytest.mark.parametrize("existed", [False, True])
def test_others_cannot_read_the_database(tmp_path: Path, existed: bool) -> None:
    data = tmp_path / "data"
    if existed:
        data.mkdir(mode=0o755)
        mqlite.open(data / "mq.db").close()
        (data / "mq.db").chmod(0o644)
    with served(data):
        modes = {path.name: path.stat().st_mode & 0o077 for path in data.iterdir()}
        assert modes.keys() >= {"mq.db", "mq.db-wal", "mq.db-shm", "mq.db.lock", "mq.db.owner"}
        assert not any(modes.values()), modes
        assert existed or data.stat().st_mode & 0o077 == 0


def installs(target: str, venv: Path) -> list[str]:
    """The pip commands that make would run."""
    command = ["make", "--dry-run", target, f"VENV={venv}"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return [line for line in lines if "pip install" in line]


def test_serve_installs_only_the_broker_and_the_tests_add_the_rest(tmp_path: Path) -> None:
    [install] = installs("serve", tmp_path)
    assert install.endswith("--editable '.[broker]'")
    (tmp_path / "serving").touch()
    assert installs("serve", tmp_path) == []
    assert installs("test", tmp_path)[-1].endswith("--group dev")
    assert all("--constraint requirements-dev.lock" in each for each in installs("test", tmp_path))
