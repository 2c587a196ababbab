"""A handler that cancels its own message has not lost a lease."""

import asyncio
from contextlib import suppress

import pytest

import mqlite
from mqlite import testing
from mqlite.receiver.reports import Counts
from receiver.driving import Consumer, Driven, call
from support.patience import eventually


def force_cancel(mq, message):
    return mq.cancel(message.queue, message.seq_number, force=True)


CANCELS = {
    "cancel": force_cancel,
    "cancel_message": lambda mq, message: mq.cancel_message("orders", message.message_id),
    "cancel_job": lambda mq, message: mq.cancel_job(message.job_id),
}


def check_counts(driven, **counts):
    eventually(lambda: driven.errors or driven.counts == Counts(**counts))
    driven.stop()
    assert (driven.errors, driven.counts) == ([], Counts(**counts))


@pytest.mark.parametrize("method", CANCELS)
def test_the_message_counts_as_canceled(world, method):
    if method == "cancel_job":
        world.mq.create_queue("q")
        world.mq.enqueue("q")
    else:
        world.mq.subscribe("orders", "q")
        world.mq.publish("orders")

    async def handle(message):
        await call(CANCELS[method], message.mq, message)

    check_counts(Driven(world, handle), canceled=1)


@pytest.mark.parametrize("group", ["", "a"])
def test_the_rest_of_a_batch_is_completed(world, group):
    world.mq.create_queue("q")
    world.mq.send_batch("q", [mqlite.message(group_id=group)] * 3)

    async def handle(messages):
        await call(force_cancel, messages[1].mq, messages[1])

    check_counts(Driven(world, handle, batch=3, batch_per_group=3), canceled=1, completed=2)


@pytest.mark.realtime
def test_a_refused_renewal_is_expected_too():
    async def handle(message):
        force_cancel(message.mq, message)
        await asyncio.to_thread(eventually, lambda: message.lost)

    with mqlite.open(":memory:") as mq:
        mq.create_queue("q", lock_duration="1s")
        mq.send("q")
        check_counts(Consumer(mq, handle), canceled=1)


def work(handle):
    workers = mqlite.Workers()
    workers.worker("q")(handle)
    with testing.open_memory() as mq:
        mq.create_queue("q")
        mq.send("q")
        return testing.work(mq, workers)["q"]


@pytest.mark.parametrize("commits", [True, False])
def test_a_cancel_in_a_transaction_counts_only_if_that_commits(commits):
    def handle(message):
        with suppress(KeyError), message.mq.transaction() as transaction:
            force_cancel(transaction, message)
            if not commits:
                raise KeyError

    assert work(handle) == (Counts(canceled=1) if commits else Counts(completed=1))


def test_a_refused_cancel_hides_no_lost_lease():
    def handle(message):
        message.mq.reject("q", *message.lease)
        with pytest.raises(mqlite.Finished):
            force_cancel(message.mq, message)

    assert work(handle) == Counts(lost=1)
