"""Jobs where several transactions change them at once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import psycopg
import pytest

import mqlite
import postgres
from chaos.jobs import QUEUE, drained, race
from patience import eventually, start

ONE = mqlite.limit("key", concurrency=1)


@pytest.fixture
def url() -> str:
    return postgres.fresh_schema()


@pytest.fixture
def mq(url: str) -> Iterator[mqlite.Embedded]:
    with mqlite.open(url) as mq:
        mq.create_queue(QUEUE, lock_duration="5m")
        yield mq
        assert mq.examine() == []


def until_somebody_waits(url: str) -> None:
    """For longer than an operation does at its first try."""
    waiting = """SELECT 1 FROM pg_stat_activity
                  WHERE wait_event_type = 'Lock' AND query_start < clock_timestamp() - interval '60 ms'"""
    eventually(lambda: postgres.rows(url, waiting))


def test_in_a_race_no_limit_is_exceeded_and_no_job_is_stuck(url: str, mq: mqlite.Embedded) -> None:
    with ExitStack() as handles:
        others = [handles.enter_context(mqlite.open(url)) for _ in range(3)]
        racing = [start(race, other, seed, rounds=12) for seed, other in enumerate(others)]
        told = [each.result() for each in racing]
    eventually(lambda: drained(mq))
    jobs = mq.list_jobs(limit=1000)
    assert all(job.finished for job in jobs)
    for outcomes in told:
        assert outcomes.items() <= {(job.id, job.state) for job in jobs}


def test_who_waits_for_a_job_lets_go_of_its_key(url: str, mq: mqlite.Embedded) -> None:
    """Who has the job may come to need that key."""
    _, second = mq.enqueue_batch(mqlite.job(QUEUE, limit=ONE) for _ in "12")
    [message] = mq.receive(QUEUE)
    deadlocks = postgres.log().count("deadlock detected")
    with mq.transaction() as tx:
        tx.execute("SET LOCAL deadlock_timeout = '1min'")
        tx.enqueue(QUEUE, after=second)
        completion = start(message.complete)
        until_somebody_waits(url)
        tx.enqueue(QUEUE, limit=ONE)
    completion.result()
    assert mq.get_job(second).state == "queued"
    assert postgres.log().count("deadlock detected") == deadlocks


@pytest.mark.parametrize("joined", [False, True])
def test_two_transactions_enqueue_one_id(url: str, mq: mqlite.Embedded, joined: bool) -> None:
    def enqueue() -> mqlite.Job:
        if joined:
            with psycopg.connect(postgres.server()) as connection:
                return mq.join(connection).enqueue(QUEUE, id="same")
        with mq.transaction() as other:
            return other.enqueue(QUEUE, id="same")

    with mq.transaction() as tx:
        first = tx.enqueue(QUEUE, id="same")
        second = start(enqueue)
        until_somebody_waits(url)
    assert second.result() == first


def test_a_workflow_that_grows_as_it_is_joined_to_another(url: str, mq: mqlite.Embedded) -> None:
    older, root = mq.enqueue(QUEUE), mq.enqueue(QUEUE)
    branch = mq.enqueue(QUEUE, after=root)

    def join() -> None:
        with mq.transaction() as other:
            other.enqueue(QUEUE, after=[older, root])

    with mq.transaction() as tx:
        tx.enqueue(QUEUE, after=branch)
        joining = start(join)
        until_somebody_waits(url)
    joining.result()
    assert len(mq.list_jobs(workflow=older)) == 5
