"""A temporary folder that goes with its process, however that ends.

`atexit` is not enough: `timeout` kills a run, and pytest-xdist kills a worker that needs more than
ten seconds to exit. So a second process cleans up, when its standard input ends.
"""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import psutil


@cache
def folder() -> Path:
    """The folder of this process. A PostgreSQL server in a subfolder is stopped with it."""
    made = tempfile.mkdtemp(prefix="mqlite-tests-")
    janitor = subprocess.Popen(
        [sys.executable, "-E", __file__, made],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # out of reach of signals to the process group
    )
    owner = os.getpid()

    @atexit.register
    def wait_for_janitor() -> None:
        if os.getpid() == owner:
            janitor.communicate(b"\n")  # a fork may still hold the pipe open

    return Path(made)


def kill_at_exit(server: subprocess.Popen[Any]) -> None:
    """Have a server killed if it still runs when this process ends."""
    with (folder() / "servers").open("a") as file:
        print(server.pid, psutil.Process(server.pid).create_time(), file=file)


def _clean_up(made: Path) -> None:
    servers = made / "servers"
    for line in servers.read_text().splitlines() if servers.exists() else ():
        pid, created = line.split()
        with suppress(psutil.Error):
            server = psutil.Process(int(pid))
            if server.create_time() == float(created):  # else the id has been reused
                server.kill()
    for pid_file in made.glob("*/postmaster.pid"):
        with suppress(OSError, psutil.NoSuchProcess):
            server = psutil.Process(int(pid_file.read_text().split()[0]))
            for process in (*server.children(), server):
                with suppress(psutil.NoSuchProcess):
                    process.resume()  # a test may have frozen it
            server.send_signal(signal.SIGQUIT)  # no checkpoint, but shared memory is freed
            while pid_file.exists() and server.status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.02)
    shutil.rmtree(made, ignore_errors=True)


if __name__ == "__main__":
    sys.stdin.readline()
    _clean_up(Path(sys.argv[1]))
