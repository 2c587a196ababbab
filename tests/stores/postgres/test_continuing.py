"""Races around the retry of a canceled workflow."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import mqlite
from contract.test_continuing import top
from contract.test_gather_repair import gather
from mqlite import InvalidArgument, job
from support import postgres


@pytest.mark.slow
def test_concurrent_cancels_and_retries_lose_no_child():
    def toggle(method):
        for _ in range(30):
            with suppress(InvalidArgument):
                method("top")

    with mqlite.open(postgres.fresh_schema()) as mq, ThreadPoolExecutor() as pool:
        mq.create_queue("q")
        mq.enqueue_batch([top(unique="k")])
        gather(mq, "q", job("q", id="a"), job("q", id="b", delay="1h"))
        [*pool.map(toggle, [mq.cancel_job, mq.retry_job] * 2)]
        mq.cancel_job("top")
        assert {*mq.retry_job("top").restored} == {"a", "b"}
        assert mq.examine() == []


@pytest.mark.slow
def test_a_cancel_in_a_transaction_reaches_the_children_before_the_retry():
    with mqlite.open(postgres.fresh_schema()) as mq:
        mq.create_queue("q")
        mq.enqueue_batch([top()])
        gather(mq, "q", job("q", id="a"))
        with mq.transaction() as transaction:
            transaction.cancel_job("top")
        assert mq.retry_job("top").restored == ["a"]
        assert mq.examine() == []
