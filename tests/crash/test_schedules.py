"""Whenever its process dies, a schedule has sent one message for each of its times."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.engine import doctor
from support import postgres

from .conftest import ROUNDS
from .killing import Child

MINUTE = 60_000
QUEUES = {"q": "q", "topic": "subscription"}
"""What is sent to, and where it arrives."""


@pytest.fixture
def scheduled(database: Path) -> Path:
    schedule(str(database))
    return database


def schedule(database: str) -> None:
    with mqlite.open(database, clock=ManualClock()) as mq:
        mq.create_queue("q")
        mq.subscribe("topic", "subscription")
        for queue in QUEUES:
            mq.create_schedule("s", queue=queue, cron="* * * * *", overlap_policy="allow")


def check(database: Path | str, child: Child) -> None:
    with mqlite.open(str(database), clock=ManualClock()) as mq:
        assert mq.core.store.run(doctor.examine()) == []
        for queue, arrival in QUEUES.items():
            runs = mq.schedule_runs("s", queue=queue, limit=1000)[::-1]
            due = [run.scheduled_for_ms for run in runs]
            assert due == list(range(due[0], due[0] + len(due) * MINUTE, MINUTE))
            assert {time for (time,) in child.said("ran")} <= set(due), "a run is lost"
            sent = [message.message_id for message in mq.peek(arrival, max_messages=1000)]
            assert sorted(sent) == sorted(run.message_id for run in runs)


def test_no_run_is_lost_or_repeated(scheduled: Path, chance: random.Random) -> None:
    for _ in range(2 * ROUNDS):
        with Child("run_schedules", scheduled) as child:
            child.hear(chance.randrange(1, 100))
            child.kill()
        check(scheduled, child)


@pytest.mark.parametrize("moment", ["UPDATE mqlite_schedules", "COMMIT"])
def test_a_kill_during_a_run_loses_or_repeats_no_run(moment: str, scheduled: Path) -> None:
    with Child("run_schedules", scheduled, moment) as child:
        child.hear_until_held()
        child.kill()
    check(scheduled, child)
    with Child("run_schedules", scheduled) as child:
        child.hear(3)
        child.kill()
    check(scheduled, child)


def test_each_run_happens_once_among_several_processes(chance: random.Random) -> None:
    """Three of them on one server; now and then one is killed while it does so."""
    url = postgres.fresh_schema()
    schedule(url)
    start = ManualClock().now() // MINUTE * MINUTE
    with ExitStack() as children:

        def new() -> Child:
            child = children.enter_context(Child("run_schedules_when_told", url))
            child.hear(1)
            return child

        working = [new() for _ in range(3)]
        for minute in range(1, 10 * ROUNDS + 1):
            for child in working:
                child.tell(start + minute * MINUTE)
            if minute % 8 == 0:
                time.sleep(chance.uniform(0, 0.02))
                working.pop(chance.randrange(3)).kill()
            for child in working:
                child.hear(1)
            if len(working) < 3:
                working.append(new())
        for child in working:
            child.kill()
        check(url, working[0])
