"""Runs the programs of examples/ as real processes."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from support.patience import PATIENCE_S

EXAMPLES = Path(__file__).parents[2] / "examples"

Start = Callable[..., "subprocess.Popen[str]"]


@contextmanager
def processes_in(folder: Path) -> Iterator[Start]:
    """Yields a function that starts a command. The end of the block kills what still runs."""
    processes: list[subprocess.Popen[str]] = []

    def run(*command: str, log: Any = subprocess.PIPE, **environment: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            command,
            env=os.environ | environment,
            cwd=folder,
            stdout=log,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        processes.append(process)
        return process

    try:
        yield run
    finally:
        for process in processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # also its own, which hold its output open
            process.communicate()


def until_said(process: Any, line: str) -> None:
    """Handlers that print at the same moment mix their lines, so this looks at all that was said."""
    process.said = getattr(process, "said", "")
    give_up = threading.Timer(PATIENCE_S, process.kill)
    give_up.start()
    while line not in process.said:
        more = process.stdout.readline()
        assert more, f"it never said {line!r}, but {process.said!r}"
        process.said += more
    give_up.cancel()


def fetched(url: str, data: bytes | None = None, token: str = "", method: str | None = None) -> Any:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    request = urllib.request.Request(url, data, headers, method=method)
    with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
        return json.load(answer)


def rows_of(path, query):
    """Returns no rows until the service has created its table."""
    with suppress(sqlite3.OperationalError), closing(sqlite3.connect(path)) as connection:
        return connection.execute(query).fetchall()
    return []
