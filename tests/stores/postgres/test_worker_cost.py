"""What a claim and a completion cost on PostgreSQL."""

import psycopg
import pytest

import mqlite
from mqlite.engine.messages import receive
from mqlite.engine.messages.claiming.plan import WorkerCapacity
from support import postgres


def test_large_values_are_completed_in_one_round_trip(monkeypatch):
    trips, wait = [], psycopg.Connection.wait
    monkeypatch.setattr(
        psycopg.Connection, "wait", lambda *a, **k: trips.append(1) or wait(*a, **k)
    )
    with mqlite.open(postgres.fresh_schema(), clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        for size, result in [(2048, 1), (1, "café"), (1, "x" * 300), (200_000, "é" * 30_000)]:
            counts = []
            for _ in range(3):  # The store also resets plans and notifies, now and then.
                job = mq.enqueue("q", "x" * size, properties={"tenant": "a"})
                messages = mq.receive("q")
                trips.clear()
                mq.complete_batch("q", messages, results=[result])
                counts.append(len(trips))
                assert mq.get_job(job.id).result == result
            assert min(counts) == 1


@pytest.mark.parametrize("capacity", [WorkerCapacity(), WorkerCapacity(prefetch_tasks=[""])])
def test_the_server_keeps_the_plan_of_a_claim(capacity):
    url = postgres.fresh_schema()
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        for queue, count in [("small", 60), ("large", 5000)]:
            mq.create_queue(queue)
            mq.send_batch(queue, ["x"] * count)
        transaction = mq.core.store.begin()
        try:
            transaction.execute(f"ANALYZE {url.partition('schema=')[2]}.mqlite_messages")
            for queue in ["small"] * 20 + ["large"] * 20:
                assert len(transaction.run(receive.claim(queue, 2, capacity=capacity))) == 2
            [(custom, cached)] = transaction.execute(
                "SELECT custom_plans, generic_plans FROM pg_prepared_statements"
                " WHERE statement ~ 'candidates AS'"
            ).fetchall()
        finally:
            transaction.rollback()
    assert custom <= 5 < cached
