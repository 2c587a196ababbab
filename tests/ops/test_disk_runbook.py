"""Runs the commands that docs/operations.md gives for a full disk and a stalled subscriber."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import mqlite

pytestmark = pytest.mark.slow

RUNBOOK = (Path(__file__).parents[2] / "docs/operations.md").read_text()
BODY = b"x" * 10_000


def run(url: str, command: str) -> str:
    line = [sys.executable, "-m", *command.split(), f"--endpoint={url}"]
    return subprocess.run(line, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_the_runbook_frees_each_kind_that_status_names(tmp_path: Path) -> None:
    commands = dict(re.findall(r"^\| ([a-z ]+) \| `(mqlite .* billing .*?)` \|", RUNBOOK, re.M))
    assert len(commands) == 4
    clock = mqlite.ManualClock()
    with mqlite.open(tmp_path / "mq.db", clock=clock) as mq, mq.serving(tokens="off") as url:
        mq.subscribe("orders", "billing")
        mq.enqueue("billing", BODY)
        for key in "abc":
            mq.publish("orders", BODY, idempotency_key=key)
        job, completed, rejected = mq.receive("billing", max_messages=3)
        job.complete(result=BODY)
        completed.complete()
        rejected.reject()
        status = run(url, "mqlite status")
        assert re.search(r"(?m)^dead letters: +1, about (9|10)\.\d KiB$", status)
        for kind, command in commands.items():
            assert re.search(f"billing.*{kind} about", status)
            run(url, command)
        clock.advance(61_000)
        mq.maintain()
        assert mq.status(space=True).space == []


def test_the_recipe_bounds_a_stalled_subscriber(tmp_path: Path) -> None:
    [recipe] = re.findall(r"mqlite create-queue billing --kind subscription --ttl.*", RUNBOOK)
    clock = mqlite.ManualClock()
    with mqlite.open(tmp_path / "mq.db", clock=clock) as mq, mq.serving(tokens="off") as url:
        mq.subscribe("orders", "billing")
        mq.subscribe("orders", "shipping")
        run(url, recipe)
        for hour in range(4):
            keys = [f"{hour}-{each}" for each in range(150)]
            mq.publish_batch(
                "orders", [mqlite.publication(BODY, idempotency_key=key) for key in keys]
            )
            clock.advance(3_600_001)
            mq.maintain()
        assert (mq.stats("billing").total, mq.stats("shipping").total) == (100, 600)
        _, billing = mq.status(space=True).space
        assert billing.backlog_bytes == billing.retained_bytes == 0
