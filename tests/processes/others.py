"""Other processes that have a file open, and do what a test tells them."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

_PROGRAM = """
import json, os, sys, threading, time, mqlite
path = sys.argv[1]
for line in sys.stdin:
    result = None
    try:
        exec(json.loads(line))
    except mqlite.MqliteError as error:
        result = f"{type(error).__name__}: {error}"
    print(json.dumps(result), flush=True)
"""


class Other:
    """A process that runs statements, with `path` and `mqlite` in scope."""

    def __init__(self, path: Path, prefix: tuple[str, ...] = ()) -> None:
        self.process = subprocess.Popen(
            [*prefix, sys.executable, "-c", _PROGRAM, str(path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def begin(self, code: str) -> None:
        print(json.dumps(code), file=self.process.stdin, flush=True)

    def result(self) -> Any:
        """What the code has assigned to `result`, or the text of its error."""
        return json.loads(self.process.stdout.readline())

    def run(self, code: str) -> None:
        self.begin(code)
        assert (error := self.result()) is None, error

    def value(self, expression: str) -> Any:
        self.begin(f"result = {expression}")
        return self.result()

    def open(self, options: str = "") -> Other:
        self.run(f"mq = mqlite.open(path, {options})")
        return self

    def suspend(self) -> None:
        """Stop it, but not inside a transaction."""
        while True:
            stop(self.process)
            if not is_write_locked(self.process.args[-1]):
                return
            self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


def stop(process: subprocess.Popen[str]) -> None:
    """Return once it is suspended."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def is_write_locked(path: Path | str) -> bool:
    with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as connection:
        try:
            connection.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
    return False


@contextmanager
def write_lock(path: Path) -> Iterator[None]:
    """Another connection is in a write transaction."""
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield
