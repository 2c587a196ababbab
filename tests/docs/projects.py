"""Runs a guide that builds a project from files and shell commands."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg

from support import postgres
from support.patience import PATIENCE_S


@contextmanager
def new_database():
    """Yields the URL of an empty PostgreSQL database."""
    name = f"shop_{os.getpid()}"
    with psycopg.connect(postgres.server(), autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
        try:
            yield postgres.server().replace("/postgres?", f"/{name}?")
        finally:
            server.execute(f"DROP DATABASE {name} WITH (FORCE)")


def run_blocks(blocks, folder, **variables):
    """Runs the `bash` blocks in a new folder, and returns their output. Each other block becomes
    the file that its first line names."""
    script = [
        block if language == "bash" else f"cat > {block.split()[1]} <<'END'\n{block}END\n"
        for language, block in blocks
    ]
    environment = {
        name: value for name, value in os.environ.items() if not re.match("MQLITE_|PYTEST_", name)
    }
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    output = folder.parent / "output"
    folder.mkdir()
    with (
        output.open("w") as file,
        subprocess.Popen(
            ["bash", "-euc", "".join(script)],
            cwd=folder,
            env=environment | variables,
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
    return output.read_text()
