"""Commands on a file that other processes have open."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

import mqlite


@pytest.mark.slow
def test_two_brokers_start_next_to_a_program_and_outlast_it(database):
    def serve():
        broker = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-m", "mqlite", "serve", "--addr", "127.0.0.1:0"],
                env=os.environ | {"MQLITE_DB": str(database), "MQLITE_TOKENS": "off"},
                stderr=subprocess.PIPE,
                text=True,
            )
        )
        stack.callback(broker.kill)
        ready = next(line for line in broker.stderr if line.startswith("ready: "))
        return stack.enter_context(mqlite.connect(ready.split()[1]))

    with ExitStack() as stack:
        with mqlite.open(database) as program:
            program.create_queue("jobs")
            first, second = serve(), serve()
            program.send("jobs", "x")
        [message] = first.receive("jobs")
        second.complete("jobs", message.seq_number, message.lock_token)
        assert first.stats("jobs").total == 0
