"""What a new process loads."""

from __future__ import annotations

import subprocess
import sys

import pytest

import mqlite

LATER = ["mqlite.engine.messages.receive", "mqlite.engine.admin.queues", "mqlite.cron", "hashlib"]
PROGRAM = """
import sys, mqlite
with mqlite.open(sys.argv[1]) as mq:
    mq.send("q", "x")
    print(sum(name in sys.modules for name in sys.argv[2:]))
    mq.receive("q")
    print(sum(name in sys.modules for name in sys.argv[2:]))
"""


@pytest.mark.costly
def test_a_sender_loads_little_and_background_threads_find_everything_loaded(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq:
        mq.create_queue("q")
    command = [sys.executable, "-c", PROGRAM, tmp_path / "mq.db", *LATER]
    assert subprocess.check_output(command, text=True).split() == ["0", str(len(LATER))]
