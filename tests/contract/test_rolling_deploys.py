"""Two releases of one subscriber run at the same time."""

import pytest

import mqlite
from mqlite import testing
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import Declaration, WorkerReport

OLD, NEW = 'subject == "placed"', 'subject != ""'


@pytest.fixture
def mq(world):
    with (world.mq if isinstance(world.mq, mqlite.MQ) else world.handle).blocking() as mq:
        yield mq


def release(expr, type_, handler=lambda _: None, **options):
    workers = mqlite.Workers()
    workers.subscriber("orders", "billing", expr=expr, type=type_, update=False, **options)(handler)
    return workers


@pytest.mark.parametrize("options", [{}, {"batch": 5, "batch_per_group": 5}])
def test_a_new_event_and_its_group_wait_without_an_attempt(world, mq, options):
    seen = []
    old = release(OLD, int, seen.append, **options)
    new = release(
        NEW,
        int | str,
        lambda value, message: seen.append((value, message.delivery_count)),
        max_delivery_count=1,
    )
    new.prepare(mq)
    mq.publish("orders", json="new", subject="shipped", group_id="ada")
    mq.publish("orders", json=1, subject="placed", group_id="ada")
    for workers in old, old, new:
        testing.work(mq, workers, raise_errors=True)
        world.later(30_000)
    assert seen == [("new", 1), (1, 1)]


@pytest.mark.parametrize(
    ("subject", "options", "minutes"),
    [
        ("shipped", {}, 60),
        ("placed", {}, 0),
        ("placed", {"unknown_wait": "5m"}, 5),
        ("shipped", {"unknown_wait": 0}, 0),
    ],
)
def test_the_wait_counts_from_the_first_refusal(subject, options, minutes):
    old = release(OLD, int, **options)
    with testing.open_memory() as mq:
        release(NEW, str).prepare(mq)
        mq.publish("orders", json="new", subject=subject)
        testing.later(mq, "2h")
        for _ in range(minutes):
            assert testing.work(mq, old)["billing"].released == 1
            testing.later(mq, "1m")
        testing.work(mq, old)
        assert mq.peek("billing")[0].dead_letter_reason == "InvalidPayload"


def test_disputed_filters_are_named_while_their_worker_lives(world, mq, caplog):
    release(NEW, int).prepare(mq)
    worker = WorkerReport(
        id="web-1",
        queues=["billing"],
        declarations={"billing": Declaration({"expr": NEW})},
    )
    mq.do(Heartbeat(worker=worker))
    assert not mq.status().warnings
    release(OLD, int).prepare(mq)
    assert "in use by worker 'web-1'" in caplog.text
    assert "the code of worker 'web-1'" in mq.status().warnings[0]
    world.later(31_000)
    assert "differs from" not in str(mq.status().warnings)


@pytest.mark.parametrize("type_", [int, None])
@pytest.mark.parametrize(("options", "count"), [({}, 1), ({"check_filter": True}, 0)])
def test_check_filter_keeps_a_fitting_body_from_the_old_handler(mq, type_, options, count):
    release(NEW, int).prepare(mq)
    mq.publish("orders", json=500, subject="refunded")
    testing.work(mq, release(OLD, type_, (seen := []).append, **options))
    assert (len(seen), mq.stats("billing").scheduled) == (count, 1 - count)


@pytest.mark.parametrize(("group", "mode"), [("ada", "standard"), ("", "strict_fifo")])
def test_the_messages_behind_a_refused_one_share_its_deadline(group, mode):
    def dead_after(duration):
        testing.later(mq, duration)
        testing.work(mq, old)
        return mq.stats("billing").dead_lettered

    old = release(OLD, int, ordering_mode=mode)
    with testing.open_memory() as mq:
        release(NEW, str, ordering_mode=mode).prepare(mq)
        for _ in range(3):
            mq.publish("orders", json="new", subject="shipped", group_id=group)
        assert [dead_after("2h"), dead_after("59m")] == [0, 0]
        mq.publish("orders", json="later", subject="shipped", group_id=group)
        assert [dead_after("1m"), dead_after("59m"), dead_after("1m")] == [3, 3, 4]
        mq.redrive("billing")
        assert [dead_after("1s"), dead_after("59m"), dead_after("1m")] == [0, 0, 4]


def test_a_message_that_another_release_has_handled_passes_no_deadline_on():
    old = release(OLD, int)
    with testing.open_memory() as mq:
        release(NEW, str).prepare(mq)
        for _ in range(3):
            mq.publish("orders", json="new", subject="shipped", group_id="ada")
        testing.work(mq, old)
        testing.later(mq, "2h")
        mq.receive("billing")[0].complete()
        testing.work(mq, old)
        assert (mq.stats("billing").total, mq.stats("billing").dead_lettered) == (2, 0)


@pytest.mark.parametrize("expr", ["visible_at == enqueued_at", "now() - enqueued_at < days(1)"])
def test_check_filter_refuses_a_filter_whose_result_changes_with_time(expr):
    with pytest.raises(mqlite.InvalidArgument, match="check_filter cannot be used"):
        release(expr, int, check_filter=True)
