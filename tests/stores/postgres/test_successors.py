"""A worker's completion leases the next message of its group, as strictly as a claim would."""

from contextlib import contextmanager

import pytest

import mqlite
from mqlite.stores.postgres import scan_floors
from support import postgres
from support.patience import eventually, start
from support.relay import Relay

COUNT, TURN = 30, 20
NEXT = str(TURN + 1)
ALL = [*map(str, range(COUNT))]
UNTIL_TURN, AFTER_NEXT = ALL[: TURN + 1], ALL[TURN + 2 :]


@pytest.fixture
def url():
    return postgres.fresh_schema()


@pytest.fixture
def mq(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q", lock_duration="1h", ordering_mode="group_fifo")
        yield mq
        assert mq.examine() == []


@pytest.fixture
def leased(monkeypatch):
    """The bodies of the messages that completions have leased."""
    bodies, complete = [], mqlite.Embedded._complete_and_lease

    def record(*arguments, **options):
        results, messages = complete(*arguments, **options)
        bodies.extend(each.text for each in messages)
        return results, messages

    monkeypatch.setattr(mqlite.Embedded, "_complete_and_lease", record)
    monkeypatch.setattr(scan_floors, "_IDLE_PAUSE_S", 1e9)
    yield bodies
    assert bodies, "the test has used only claims"


def fill(mq, **options_of_next):
    """Returns the number of the message that follows the turn."""
    seqs = [mq.send("q", n, group_id="g", **options_of_next if n == NEXT else {}) for n in ALL]
    return seqs[TURN + 1]


@contextmanager
def working(url, at_turn=lambda message: None):
    seen = []

    def handle(message):
        seen.append(message.text if message.delivery_count == 1 else f"{message.text} again")
        if message.text == str(TURN):
            at_turn(message)

    with mqlite.open(url) as own:
        receiver = own.receiver("q")
        running = start(receiver.run, handle)
        try:
            yield seen
        finally:
            receiver.stop()
            running.result()


def wait_until_empty(mq):
    eventually(lambda: not mq.stats("q").total)


def test_a_busy_group_needs_few_claims(url, mq, leased):
    fill(mq)
    with working(url) as seen:
        wait_until_empty(mq)
    assert seen == ALL
    assert len(leased) > COUNT / 2


def test_a_pause_stops_the_group(url, mq, leased):
    fill(mq)
    with working(url, lambda _: mq.pause_queue("q")) as seen:
        eventually(lambda: mq.stats("q").total == COUNT - TURN - 1)
        assert (seen, mq.stats("q").locked) == (UNTIL_TURN, 0)
        mq.resume_queue("q")
        wait_until_empty(mq)
    assert seen == ALL


def test_a_canceled_message_is_not_handled(url, mq, leased):
    seq = fill(mq)
    with working(url, lambda _: mq.cancel("q", seq, force=True)) as seen:
        wait_until_empty(mq)
    assert seen == UNTIL_TURN + AFTER_NEXT


def test_an_expired_message_is_not_handled(url, mq, leased):
    seq = fill(mq, ttl="1h")
    expire = f"UPDATE mqlite_messages SET expires_at = 1 WHERE seq = {seq} RETURNING 1"
    with working(url, lambda _: postgres.rows(url, expire)) as seen:
        eventually(lambda: mq.stats("q").total <= COUNT - TURN - 1)
        assert NEXT not in seen + leased


def test_a_message_that_is_not_due_holds_its_group(url, mq, leased):
    fill(mq, delay="1h")
    with working(url) as seen:
        eventually(lambda: mq.stats("q").total == COUNT - TURN - 1)
    assert (seen, mq.stats("q").scheduled) == (UNTIL_TURN, 1)


def test_a_corrected_message_has_its_new_body(url, mq, leased):
    seq, body = fill(mq), "x" * 100_000
    with working(url, lambda _: mq.update_message("q", seq, body=body)) as seen:
        wait_until_empty(mq)
    assert seen == [*UNTIL_TURN, body, *AFTER_NEXT]


def test_a_message_of_higher_priority_goes_first(url, mq, leased):
    fill(mq)
    urgent = lambda _: mq.send("q", "urgent", group_id="other", priority=5)  # noqa: E731
    with working(url, urgent) as seen:
        wait_until_empty(mq)
    assert seen == [*UNTIL_TURN, "urgent", NEXT, *AFTER_NEXT]


def test_a_job_is_left_to_a_claim(url, mq, leased):
    mq.send_batch("q", [mqlite.message(n, group_id="g") for n in UNTIL_TURN])
    job = mq.enqueue("q", NEXT, group_id="g")
    with working(url) as seen:
        wait_until_empty(mq)
    assert (seen, mq.get_job(job).state) == ([*UNTIL_TURN, NEXT], "completed")
    assert NEXT not in leased


def test_a_lost_response_costs_the_next_message_no_delivery(url, mq, leased):
    mq.send_batch("q", [mqlite.message(n, group_id="g") for n in [*UNTIL_TURN, "the lost one"]])
    with Relay(url) as relay:
        relay.lose_commit_of("the lost one")
        with working(relay.url) as seen:
            wait_until_empty(mq)
    assert relay.has_lost_commit
    assert seen == [*UNTIL_TURN, "the lost one"]


def test_a_busy_group_leaves_the_workers_other_queue_its_turns(url, mq, leased):
    app, seen = mqlite.App(url, concurrency=1), []

    @app.task(name="busy", queue="q")
    def busy(number: int) -> None:
        seen.append(number)
        if number == TURN:
            rare.enqueue()

    rare = app.task(name="rare", queue="other")(lambda: seen.append(-1))
    calls = [mqlite.message(json={"args": [n]}, subject="busy", group_id="g") for n in range(1000)]
    mq.send_batch("q", calls)
    running = start(app.run, handle_signals=False)
    try:
        eventually(lambda: -1 in seen or running.done())
    finally:
        app.stop()
        running.result()
        app.close()
    assert seen.index(-1) < 900
