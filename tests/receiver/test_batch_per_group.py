"""A batch with several messages of a FIFO group keeps their order."""

import pytest

import mqlite
from mqlite import testing
from receiver.driving import Driven, call
from support.patience import eventually

OPTIONS = {"batch": 20, "batch_per_group": 20}


def fill(mq, numbers=(11, 21, 12, 22, 13, 23), **settings):
    """The first digit is the group."""
    mq.create_queue("q", **settings)
    mq.send_batch("q", [mqlite.message(str(n), group_id=str(n)[0]) for n in numbers])


def run(world, decide=lambda message: None, *, settled, **options):
    """Returns the batches, as text. An apostrophe stands for an earlier delivery."""

    async def handle(messages):
        seen.append(" ".join(each.text + "'" * (each.delivery_count - 1) for each in messages))
        return [*map(decide, messages)]

    seen = []
    driven = Driven(world, handle, **OPTIONS | options)
    eventually(lambda: driven.counts.completed + driven.counts.rejected == settled)
    driven.stop()
    return seen


def left(mq):
    return {
        each.text: (each.state, each.delivery_count, each.failure_count) for each in mq.peek("q")
    }


@pytest.mark.parametrize(
    ("settings", "options", "batches"),
    [
        ({}, {}, ["11 12 13 21 22 23"]),
        ({}, {"batch_per_group": 2}, ["11 12 21 22", "13 23"]),
        ({"ordering_mode": "strict_fifo"}, {"batch_wait": "1h"}, ["11 21 12 22 13 23"]),
    ],
)
def test_a_batch_has_consecutive_messages(world, settings, options, batches):
    fill(world.mq, **settings)
    assert run(world, settled=6, **options) == batches


def test_a_backlog_does_not_wait_for_a_batch_that_one_receive_cannot_fill(world):
    fill(world.mq, range(1000, 1300))
    [first] = run(world, settled=256, batch=1000, batch_per_group=1000, batch_wait="1h")
    assert first.split() == [*map(str, range(1000, 1256))]


def test_those_behind_a_failure_return_without_using_an_attempt(world):
    fill(world.mq)
    seen = run(
        world,
        lambda m: ValueError() if (m.text, m.delivery_count) == ("12", 1) else None,
        settled=6,
    )
    assert seen == ["11 12 13 21 22 23", "12'", "13"]


@pytest.mark.parametrize("mode", ["standard", "strict_fifo"])
def test_a_dead_letter_blocks_the_rest_of_its_batch(world, mode):
    fill(world.mq, block_on_dead_letter=True, ordering_mode=mode)
    waiting = ["13"] if mode == "standard" else ["22", "13", "23"]
    run(world, lambda m: mqlite.Reject() if m.text == "12" else None, settled=6 - len(waiting))
    assert left(world.mq) == {"12": ("dead_lettered", 1, 0)} | dict.fromkeys(
        waiting, ("active", 0, 0)
    )


def test_a_handler_cannot_complete_out_of_order(world):
    async def handle(messages):
        await call(messages[0].complete)
        await call(messages[1].abandon, delay="1h")
        await call(messages[2].complete)

    fill(world.mq, [11, 12, 13])
    driven = Driven(world, handle, **OPTIONS)
    eventually(lambda: driven.counts.released)
    driven.stop()
    assert "ahead of an earlier message" in str(driven.reports[0][0])
    assert left(world.mq) == {"12": ("scheduled", 1, 1), "13": ("active", 0, 0)}


def test_an_exception_is_reported_once_and_counts_for_each_head(world):
    async def handle(messages):
        raise ValueError

    fill(world.mq, [11, 12, 21, 22], retry_initial_delay="1h")
    driven = Driven(world, handle, **OPTIONS)
    eventually(lambda: driven.counts.abandoned == 2)
    driven.stop()
    assert driven.errors == [ValueError]
    assert [*left(world.mq).values()] == [("scheduled", 1, 1), ("active", 0, 0)] * 2


def test_work_replays_in_order_and_withholds_what_follows_an_invalid_body():
    workers, seen = mqlite.Workers(), []

    @workers.subscriber("orders", "q", since="1h", block_on_dead_letter=True, **OPTIONS)
    def record(numbers: list[int]):
        seen.append(numbers)

    with testing.open_memory() as mq:
        mq.create_topic("orders", retain="1d")
        for text in "11", "21", "1x", "22", "13":
            mq.send("orders", text, group_id=text[0])
        testing.work(mq, workers)
        assert seen == [[11, 21, 22]]
        assert left(mq) == {"1x": ("dead_lettered", 1, 0), "13": ("active", 0, 0)}


@pytest.mark.parametrize("options", [{"batch_per_group": 2}, {"batch": 2, "batch_per_group": 0}])
def test_wrong_options_are_refused(options):
    with pytest.raises(mqlite.InvalidArgument, match="batch_per_group"):
        mqlite.Workers().worker("q", **options)(print)
