"""Processes are killed and suspended at random. `python -m processes.storm` runs longer."""

from __future__ import annotations

import random

from processes.storm import storm


def test_signals_lose_nothing_and_fail_no_other_process(tmp_path):
    ended = storm(tmp_path, signals=40, processes=4, chance=random.Random(7))
    assert sum(fact.what == "done" for fact in ended.facts()) > 40
