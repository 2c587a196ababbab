"""Real signals, in real processes."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import pytest

from support.patience import PATIENCE_S

pytestmark = pytest.mark.skipif(
    sys.platform == "win32", reason="Windows has neither SIGALRM nor a SIGINT for one process"
)

TESTS: Final = Path(__file__).parent.parent
USES: Final = """
import itertools, sys, mqlite
with mqlite.open(sys.argv[1]) as mq:
    mq.create_queue("q")
    for run in itertools.count():
        # The first run imports modules, and Python discards a Ctrl-C in an import lock's callback.
        if run == 1:
            print("ready", flush=True)
        mq.send("q", "x")
        with mq.transaction() as tx:
            tx.send("q", "x")
        for message in mq.receive("q", max_messages=2, wait=0.001):
            message.complete()
"""


@pytest.mark.parametrize("where", [[], ["--remote"]], ids=["here", "remote"])
def test_a_storm_of_alarms_leaves_the_queue_usable(where: list[str]) -> None:
    command = [sys.executable, "-m", "interrupts.storm", "--seconds", "3", *where]
    environment = {**os.environ, "PYTHONPATH": str(TESTS)}
    storm = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert storm.stdout.endswith("interrupts survived\n"), storm.stderr


def test_a_program_ends_by_ctrl_c_once_or_twice(tmp_path: Path) -> None:
    chance = random.Random(1)
    for run in range(6):
        command = [sys.executable, "-c", USES, str(tmp_path / f"{run}.db")]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as program:
            assert program.stdout is not None
            assert program.stdout.readline() == "ready\n"
            for _ in range(1 + run % 2):
                time.sleep(chance.uniform(0, 0.01))  # at some moment of its work
                program.send_signal(signal.SIGINT)
            try:
                _, said = program.communicate(timeout=PATIENCE_S)
            finally:
                program.kill()
        # Not the traceback: a second Ctrl-C may interrupt Python while it prints that.
        assert program.returncode == -signal.SIGINT, said
