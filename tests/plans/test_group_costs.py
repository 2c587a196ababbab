"""What it costs a job to have a FIFO group, a limit, or both."""

import pytest

import mqlite
from mqlite import testing
from support import insight

LIMIT = mqlite.limit("customer", concurrency=1)


@pytest.mark.parametrize(
    ("fields", "most"),
    [({"group_id": "a"}, 20), ({"limit": LIMIT}, 34), ({"group_id": "a", "limit": LIMIT}, 41)],
)
def test_the_statements_of_a_job_from_its_enqueue_to_its_completion(tmp_path, fields, most):
    statements = []
    with mqlite.open(tmp_path / "mq.db", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        insight.record_statements(mq.core.store, statements)
        for _ in range(40):
            mq.enqueue("q", **fields)
        for _ in range(40):
            mq.receive("q")[0].complete()
    assert round(len(statements) / 40) <= most


def count_instructions(groups):
    """Returns the work of SQLite for 50 jobs, in hundreds of instructions."""
    ticks = []
    with testing.open_memory() as mq:
        mq.create_queue("q")
        for group in map(str, range(groups)):
            limit = mqlite.limit("customer", concurrency=2, share=group)
            mq.enqueue_batch(mqlite.job("q", group_id=group, limit=limit) for _ in range(10))
        insight.writing(mq.core.store).set_progress_handler(lambda: ticks.append(1), 100)
        for _ in range(50):
            mq.receive("q")[0].complete()
        return len(ticks)


@pytest.mark.slow
def test_a_claim_costs_the_same_with_many_groups():
    assert count_instructions(1000) < 1.2 * count_instructions(20)
