"""A short storm in every run of the tests; `make chaos` has longer ones."""

from __future__ import annotations

from support import seeds

from .storm import Options, run


def test_messages_survive_process_connection_and_server_failures() -> None:
    seed = seeds.choose("MQLITE_CHAOS_SEED")
    options = Options(seconds=6, seed=seed, brokers=1, programs=2, pause=0.7, restarts=6)
    problems, summary = run(options)
    print(summary)
    assert problems == []
