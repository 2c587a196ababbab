"""A short storm in every run of the tests; `make chaos` has longer ones."""

from __future__ import annotations

import os
import random

from .storm import Options, run


def test_messages_survive_process_connection_and_server_failures() -> None:
    seed = int(os.environ.get("MQLITE_CHAOS_SEED", "0")) or random.SystemRandom().randrange(2**32)
    options = Options(seconds=6, seed=seed, brokers=1, programs=2, pause=0.7, restarts=6)
    problems, summary = run(options)
    print(summary)
    assert problems == []
