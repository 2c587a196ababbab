"""The suite leaves neither a server nor its files behind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from support import postgres
from support.patience import eventually

_KILLED = """
import os, signal
from support import postgres
postgres.restart()
with postgres.frozen():
    print((postgres.folder() / "postmaster.pid").read_text(), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""
_INTERRUPTED = """
import subprocess, sys
from support import scratch
command = [sys.executable, "-c", "import time; time.sleep(120)"]
server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
scratch.kill_at_exit(server)
print(server.pid, flush=True)
raise KeyboardInterrupt
"""


def test_an_interrupted_run_stops_its_servers() -> None:
    run = subprocess.run(
        [sys.executable, "-c", _INTERRUPTED], cwd=Path(__file__).parent, capture_output=True
    )
    assert run.stdout, run.stderr
    eventually(lambda: _has_ended(int(run.stdout)))


@pytest.mark.slow
def test_a_killed_run_takes_its_server_along_even_restarted_and_frozen() -> None:
    postgres.server()  # skips or fails where PostgreSQL is missing
    run = subprocess.run(
        [sys.executable, "-c", _KILLED], cwd=Path(__file__).parent, capture_output=True, check=False
    )
    assert run.stdout, run.stderr
    pid, data = run.stdout.decode().splitlines()[:2]
    eventually(lambda: _has_ended(int(pid)) and not Path(data).parent.exists())


def _has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
