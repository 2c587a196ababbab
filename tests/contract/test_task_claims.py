"""What a worker may prefetch, and the completion of jobs with large values."""

import random

import pytest

import mqlite
from mqlite.requests.receiving import Receive
from mqlite.types.queues import TASK_QUEUE_SETTINGS


@pytest.fixture
def mq(world):
    world.mq.create_queue("q", **TASK_QUEUE_SETTINGS)
    return world.mq


def prefetch(mq, idle, count=9):
    request = Receive(queue="q", max_messages=count, max_last_deliveries=idle, prefetch_tasks=["é"])
    return "".join(message.subject for message in mq.do(request).messages)


def test_other_tasks_are_claimed_only_for_idle_handlers(mq):
    mq.enqueue_batch([mqlite.job("q", subject=subject) for subject in "ééxéxxééé"])
    claims = [prefetch(mq, *request) for request in [(0,), (0,), (0, 1), (3,), (1,), (1,)]]
    assert claims == ["éé", "", "", "xéx", "x", "ééé"]


def test_a_retry_is_claimed_only_for_an_idle_handler(mq):
    mq.enqueue("q", subject="é")
    mq.receive("q")[0].abandon()
    assert [prefetch(mq, 0), prefetch(mq, 1)] == ["", "é"]


def test_each_job_of_a_batch_gets_its_own_result(world, mq):
    results = ["café", None, "日本" * 5000, 0, {'a\\"': ["\0"]}, "", "x" * 257] * 2
    random.Random(1).shuffle(results)
    jobs = [mq.enqueue("q", "y" * 500 * number) for number in range(len(results))]
    messages = mq.receive("q", max_messages=99)
    for _ in range(2):
        assert all(each.ok for each in mq.complete_batch("q", messages, results=results))
    assert [mq.get_job(job.id).result for job in jobs] == results
    assert world.rows("SELECT id FROM mqlite_payloads") == []
