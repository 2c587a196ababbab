"""Commands on a file that another process owns."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import mqlite

from .conftest import Run


def test_they_say_who_has_it(database: Path, cli: Run) -> None:
    with mqlite.open(database) as owner:
        owner.create_queue("jobs")
        who = f"{database} is open in process {os.getpid()} ("
        status = cli("status")
        assert status.code == 0
        assert who in status.err
    assert "is open in" not in cli("status").err


def test_a_broker_waits_for_a_program_but_not_for_a_broker(database: Path, cli: Run) -> None:
    serve = ["serve", "--addr", "127.0.0.1:0"]
    with (
        mqlite.open(database) as owner,
        subprocess.Popen(
            [sys.executable, "-m", "mqlite", *serve],
            env=os.environ | {"MQLITE_DB": str(database)},
            stderr=subprocess.PIPE,
            text=True,
        ) as broker,
    ):
        try:
            assert broker.stderr is not None
            assert f"is open in process {os.getpid()} (" in broker.stderr.readline()
            owner.close()
            assert any(line.startswith("ready: ") for line in broker.stderr)
            second = cli(*serve)
        finally:
            broker.kill()
    assert second.code == 1
    assert f"is open in process {broker.pid} (mqlite serve)" in second.err
