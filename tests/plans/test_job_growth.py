"""The cost of operations on keyed jobs follows their size, in steps of SQLite's virtual machine."""

from __future__ import annotations

import sqlite3
from contextlib import suppress

import pytest

from mqlite import chain, job, limit
from mqlite.engine.activity import bulk_changes, property_pauses, task_pauses
from mqlite.engine.admin import queues
from mqlite.engine.jobs.job_enqueueing import enqueue
from mqlite.engine.messages import receive, settle_batch
from mqlite.engine.migrations import CREATE_LEDGER_TABLES
from mqlite.engine.operations import operation

from .ballast import MAX_BYTES, Database
from .statements import schema

pytestmark = pytest.mark.slow
ONE = limit("key", concurrency=1)


def database(*jobs, number_of_queues: int = 1) -> Database:
    connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    connection.executescript(CREATE_LEDGER_TABLES + schema())
    made = Database(connection)
    for number in range(number_of_queues):
        made.run(queues.create_queue(f"q{number}", "queue", {}))
    for at in range(0, len(jobs), 10_000):
        made.run(enqueue(jobs[at : at + 10_000], MAX_BYTES))
    return made


BATCHES = {
    "unique under one rate": lambda n: [job("q0", unique=f"u{n}", limit=limit("k", rate=10_000))],
    "a key each": lambda n: [job("q0", limit=limit(f"k{n}", concurrency=1)) for _ in "12"],
    "rising priority": lambda n: [job("q0", limit=limit("k", concurrency=9), priority=n)],
    "a queue each": lambda n: [job(f"q{n}", limit=ONE)],
    "debounced": lambda n: [job("q0", unique=f"u{n}", debounce=1, limit=ONE)],
    "unique steps": lambda n: chain(job("q0"), job("q0", unique="u"), on_failure=job("q0")),
}


@pytest.mark.parametrize("again", [False, True])
@pytest.mark.parametrize("kind", BATCHES)
def test_the_cost_of_a_batch_is_linear_in_its_jobs(kind: str, again: bool) -> None:
    def cost(size: int) -> int:
        def batch():
            return [each for n in range(size) for each in BATCHES[kind](n)]

        stored = database(*(batch() if again else ()), number_of_queues=size)
        return stored.cost(lambda _: batch(), lambda jobs: enqueue(jobs, MAX_BYTES))

    assert cost(300) <= 12 * cost(30)


def test_the_cost_of_canceling_is_linear_in_the_branches() -> None:
    def cost(size: int) -> int:
        jobs = [first := job("q0")]
        for _ in range(size):
            jobs += chain(job("q0", after=first), *(job("q0") for _ in range(19)))
        stored = database(*jobs)
        stored.run(settle_batch.complete_batch("q0", stored.claim("q0", 1)))
        heads = [*range(2, len(jobs), 20)]
        cancel = operation()(bulk_changes.apply_to_messages)("cancel", 1, ["active"], heads)
        return stored.cost(lambda _: 0, lambda _: cancel)

    assert cost(200) <= 12 * cost(20)


def test_a_claim_and_a_completion_behind_100_000_limited_jobs() -> None:
    def costs(size: int) -> tuple[int, int]:
        stored = database(*(job("q0", limit=ONE) for _ in range(size)))
        claim = stored.cost(lambda _: 0, lambda _: receive.claim("q0", 10))
        held = stored.claim("q0", 1)
        return claim, stored.cost(lambda _: 0, lambda _: settle_batch.complete_batch("q0", held))

    for many, few in zip(costs(100_000), costs(5), strict=True):
        assert many <= 1.1 * few


def test_held_jobs_do_not_slow_down_a_claim() -> None:
    def cost(held: int) -> int:
        made = database()
        made.run(task_pauses._pause_task("t", ""))
        made.run(enqueue([*(job("q0", subject="t") for _ in range(held)), job("q0")], MAX_BYTES))
        return made.cost(lambda _: None, lambda _: receive.claim("q0", 10))

    assert cost(5000) <= 1.05 * cost(0)


def test_a_paused_backlog_moves_in_bounded_transactions_and_slows_down_no_claim() -> None:
    def costs(size: int) -> tuple[int, int, int]:
        backlog = (job("q0", properties={"tenant": "a"}) for _ in range(size))
        made = database(*backlog, job("q0"))

        def highest_cost(plan) -> int:
            highest, result = 0, None
            with suppress(StopIteration):
                while True:
                    step = plan.send(result)
                    highest = max(highest, made.cost(lambda _, step=step: step, lambda step: step))
                    result = made.run(step)
            return highest

        pause = highest_cost(property_pauses.pause("tenant", "a", ""))
        claim = made.cost(lambda _: None, lambda _: receive.claim("q0", 10))
        return pause, claim, highest_cost(property_pauses.resume("tenant", "a"))

    for many, few in zip(costs(10_000), costs(2000), strict=True):
        assert many <= 1.1 * few
