"""Jobs where several transactions change them at once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import psycopg
import pytest
from msgspec.structs import replace

import mqlite
from chaos.jobs import QUEUE, drained, race
from support import postgres
from support.patience import eventually, start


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
    assert second.result() == replace(first, duplicate=True)


def test_a_workflow_that_grows_as_it_is_joined_to_another(url: str, mq: mqlite.Embedded) -> None:
    older, root = mq.enqueue(QUEUE), mq.enqueue(QUEUE)
    branch = mq.enqueue(QUEUE, after=root)

    def join() -> None:
        with mqlite.open(url) as second, second.transaction() as other:
            other.enqueue(QUEUE, after=[older, root])

    with mq.transaction() as tx:
        tx.enqueue(QUEUE, after=branch)
        start(join).result()
    assert len(mq.list_jobs(workflow=older)) == 5


@pytest.mark.parametrize("joined", [False, True])
def test_a_batch_of_keyed_jobs_takes_a_fixed_number_of_round_trips(
    url, joined, monkeypatch
) -> None:
    def batch(size: int, name: str) -> list[mqlite.OutJob]:
        jobs = []
        for n in range(size):
            key, queue = f"{name} {n}", "ab"[n % 2]
            limit = mqlite.limit(f"{name} {n // 4}", rate=1)
            first = mqlite.job(queue, unique=key, limit=limit, priority=n % 3)
            step = mqlite.job(queue, unique=key, group_id=key, delay=n + 1)
            jobs += [
                *mqlite.chain(first, step),
                mqlite.job(queue, unique=f"d {key}", debounce=n + 1),
            ]
        return jobs

    def round_trips(jobs: list[mqlite.OutJob]) -> int:
        with psycopg.connect(postgres.server()) as own:
            calls.clear()
            (mq.join(own) if joined else mq).enqueue_batch(jobs)
            return len(calls)

    calls: list[object] = []
    for name in ("execute", "executemany"):
        original = getattr(psycopg.Cursor, name)

        def counted(*args, original=original, **kwargs):
            calls.append(args[1])
            return original(*args, **kwargs)

        monkeypatch.setattr(psycopg.Cursor, name, counted)
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        for queue in "ab":
            mq.create_queue(queue)
        for name in ("new", "duplicates"):
            assert round_trips(batch(1667, "large")) < 50, name
