"""The pauses after a handler's failure, if the program has chosen none."""

import time

import pytest

import mqlite
from client import stub
from mqlite.receiver.dispatcher import settling
from mqlite.receiver.outcome_settlement import settle_claim
from mqlite.stores import driver
from receiver.driving import handle_until_empty
from support.patience import eventually


@pytest.fixture
def mq(world, monkeypatch):
    """The store takes the test's clock for a real one."""
    monkeypatch.setattr(driver, "ManualClock", type("OtherClock", (), {}))
    world.mq.create_queue("q")
    return world.mq


async def fail(message):
    raise ValueError("down")


async def retry(message):
    raise mqlite.Retry()


def pauses(world, handle, **options):
    """Returns the pauses, in seconds, that the only message takes until it is dead or gone."""
    found = []
    while True:
        handle_until_empty(world, handle, **options)
        waiting = world.mq.peek("q", state="scheduled")
        if not waiting:
            return found
        pause_ms = waiting[0].visible_at_ms - world.clock.now()
        found.append(pause_ms / 1000)
        world.later(pause_ms)


@pytest.mark.parametrize("handle", [fail, retry])
def test_the_pause_doubles_from_two_seconds(world, mq, handle):
    mq.send("q", "x")
    assert pauses(world, handle) == [2, 4, 8, 16, 32, 64, 128, 256, 512]
    assert mq.stats("q").dead_lettered == 1


def test_a_pause_takes_at_most_a_quarter_of_the_time_to_live(world, mq):
    mq.update_queue("q", max_delivery_count=4)
    mq.send("q", "x", ttl="6400ms")
    assert pauses(world, fail) == [1.6, 1.2, 0.9]
    assert mq.peek("q")[0].dead_letter_reason == "MaxDeliveryCountExceeded"


@pytest.mark.parametrize("handle", [fail, retry])
@pytest.mark.parametrize(
    ("settings", "options", "expected"),
    [
        ({"retry_initial_delay": "10ms"}, {}, [0.01, 0.02]),
        ({"retry_max_delay": "3s"}, {}, [2, 3]),
        ({}, {"retry_delay": 0}, []),
        ({}, {"retry_delay": "1m"}, [60, 60]),
        ({}, {"retry_delay": lambda message: message.delivery_count - 1}, [1]),
    ],
)
def test_chosen_delays_apply_as_they_are(world, mq, handle, settings, options, expected):
    mq.update_queue("q", max_delivery_count=3, **settings)
    mq.send("q", "x")
    assert pauses(world, handle, **options) == expected
    assert mq.stats("q").dead_lettered == 1


def test_a_message_whose_sender_waits_for_a_reply_is_retried_immediately(world, mq):
    mq.create_queue("replies")
    mq.send("q", "x", reply_to="replies")
    assert pauses(world, fail) == []
    assert mq.stats("q").dead_lettered == 1


def test_abandon_and_an_expired_lease_redeliver_immediately(world, mq):
    mq.send("q", "x")
    mq.receive("q")[0].abandon()
    assert mq.receive("q")
    world.later(30_001)
    assert mq.receive("q")[0].delivery_count == 3


def test_a_failed_batch_stays_together_although_each_settlement_takes_time(world, mq, monkeypatch):
    def settle_slowly(*arguments):
        is_dead_letter = settle_claim(*arguments)
        world.clock._now += 10  # `advance` would wait for the thread that calls it.
        world.clock._elapsed += 10
        return is_dead_letter

    monkeypatch.setattr(settling, "settle_claim", settle_slowly)
    mq.send_batch("q", ["x"] * 20)
    failed_at = world.clock.now()
    handle_until_empty(world, fail, batch=20)
    assert [each.visible_at_ms - failed_at for each in mq.peek("q")] == [2000] * 20


def test_a_manual_clock_skips_the_pauses(world):
    world.mq.create_queue("q")
    world.mq.send("q", "x")
    assert pauses(world, fail) == []
    assert world.mq.stats("q").dead_lettered == 1


def test_a_subscriber_pauses_unless_it_declares_a_delay_of_zero(tmp_path):
    def handle(message):
        raise ValueError("down")

    workers = mqlite.Workers()
    workers.subscriber("events", "earlier")(handle)
    workers.subscriber("events", "declared", retry_initial_delay=0)(handle)
    with mqlite.open(tmp_path / "mq.db") as mq:
        mq.subscribe("events", "earlier")
        workers.prepare(mq)
        mq.publish("events", "x")
        with workers.background(mq):
            eventually(lambda: mq.stats("declared").dead_lettered and mq.stats("earlier").scheduled)
        [waiting] = mq.peek("earlier")
        assert waiting.visible_at_ms >= waiting.enqueued_at_ms + 2000


def test_the_go_broker_gets_the_pause_as_a_delay():
    messages = [
        {
            "seq_number": 1,
            "lock_token": "t",
            "delivery_count": 3,
            "locked_until_ms": int(time.time() + 600) * 1000,
        }
    ]
    delays = []
    known = {"queue", "seq_number", "lock_token", "delay_ms", "max_messages", "wait_time_ms"}

    def behave(method, body):
        for field in sorted(body.keys() - known - {"receive_attempt_id", "receive_mode"}):
            return 400, {"code": "invalid_argument", "message": f'json: unknown field "{field}"'}
        if method == "Abandon":
            delays.append(body["delay_ms"])
            return 200, {"ok": True}
        if method == "Receive":
            return 200, {"messages": [messages.pop()] if messages else []}
        return 404, {"code": "not_found", "message": "no such path"}

    workers = mqlite.Workers()
    workers.worker("q")(lambda message: 1 / 0)
    with stub.serving(behave) as broker, mqlite.connect(broker.url) as mq, workers.background(mq):
        eventually(lambda: delays)
    assert len(delays) == 1
    assert 4000 < delays[0] <= 8000  # The time since the failure counts.
