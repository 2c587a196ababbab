"""A batch handler gets a message's last attempt alone, unless it has turned that off."""

from contextlib import ExitStack

import pytest

import mqlite
from mqlite import testing
from mqlite.requests.receiving import Receive
from support.patience import eventually


def failing(sizes, **options):
    workers = mqlite.Workers()

    @workers.subscriber("t", "s", batch=4, retry_initial_delay=0, **options)
    def store(messages):
        sizes.append(len(messages))
        if any(each.text == "bad" for each in messages):
            raise ValueError("out of range")

    return workers


@pytest.mark.parametrize("max_counts", ["failures", "deliveries"])
@pytest.mark.parametrize(("attempts", "calls", "dead"), [(3, [4, 4, 1, 1, 1, 1], 1), (1, [4], 4)])
def test_only_the_bad_message_becomes_a_dead_letter(max_counts, attempts, calls, dead):
    workers = failing(sizes := [], max_delivery_count=attempts, max_counts=max_counts)
    with testing.open_memory() as mq:
        workers.prepare(mq)
        mq.publish_batch("t", ["good", "bad", "good", "good"])
        testing.work(mq, workers)
        assert (sizes, mq.stats("s").total) == (calls, dead)


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_last_attempt_does_not_wait_for_more_messages(is_remote):
    workers = failing(sizes := [], max_delivery_count=2, batch_wait="1h")
    with (
        mqlite.open(":memory:") as mq,
        mq.serving(tokens="off") as url,
        mqlite.connect(url) as client,
        workers.background(client if is_remote else mq),
    ):
        for texts in ["good", "bad", "good", "good"], ["good"] * 4:
            mq.publish_batch("t", texts)
            eventually(lambda: (stats := mq.stats("s")).total == stats.dead_lettered == 1)
    assert sizes == [4, 1, 1, 1, 1, 4]


def test_without_last_attempt_alone_a_bad_message_fails_its_whole_batch():
    workers = failing(sizes := [], max_delivery_count=3, last_attempt_alone=False)
    with testing.open_memory() as mq:
        workers.prepare(mq)
        mq.publish_batch("t", ["good", "bad", "good", "good"])
        testing.work(mq, workers)
        assert (sizes, mq.stats("s").dead_lettered) == ([4, 4, 4], 4)


@pytest.mark.costly
@pytest.mark.parametrize("way", ["work", "drain", "background", "broker"])
@pytest.mark.parametrize(("alone", "calls"), [(False, [50] * 4), (True, [1] * 200)])
def test_the_calls_that_a_backlog_needs_after_an_outage(way, alone, calls):
    options, sizes = {"batch": 50, "last_attempt_alone": alone}, []

    def upload(messages):
        sizes.append(len(messages))

    workers = mqlite.Workers()
    workers.worker("q", **options)(upload)
    with mqlite.open(":memory:") as mq, ExitStack() as stack:
        mq.create_queue("q", max_delivery_count=2)
        mq.send_batch("q", ["row"] * 200)
        for message in mq.receive("q", max_messages=200):
            message.abandon(error="the service is down")
        if way == "work":
            testing.work(mq, workers)
        elif way == "drain":
            testing.drain(mq, "q", upload, **options)
        elif way == "background":
            stack.enter_context(workers.background(mq))
        else:
            client = mqlite.connect(stack.enter_context(mq.serving(tokens="off")))
            stack.enter_context(workers.background(stack.enter_context(client)))
        eventually(lambda: not mq.stats("q").total)
    assert sizes == calls


def test_a_batch_that_has_begun_gets_no_last_attempt(mq):
    def receive(allowed, **fields):
        request = Receive(queue="q", max_messages=9, last_alone=True, **fields)
        request.max_last_deliveries = allowed
        received = mq.do(request)
        return [each.text for each in received.messages], received.ends_batch

    mq.create_queue("q", max_delivery_count=2)
    mq.send_batch("q", ["last", "first"])
    mq.receive("q")[0].abandon()
    assert receive(0) == (["first"], True)
    assert receive(0, wait_time_ms=20_000) == ([], True)
    mq.send("q", "more")
    assert [receive(1, receive_attempt_id="a") for _ in range(2)] == [(["last"], True)] * 2
    assert receive(1) == (["more"], False)
