"""A topic's history, late subscriptions and replays."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

import mqlite
from mqlite import InvalidArgument, NotFound
from mqlite.requests.activity import HasWork
from mqlite.requests.receiving import CancelReceive
from mqlite.requests.replays import Replay

HOUR = 3_600_000


def drain(mq, queue):
    messages = []
    while batch := mq.receive(queue, max_messages=100):
        messages += batch
        mq.complete_batch(queue, [each.lease for each in batch])
    return messages


def texts(messages):
    return [each.text for each in messages]


@pytest.fixture
def orders(mq):
    mq.create_topic("orders", retain="7d")
    mq.subscribe("orders", "billing")


@pytest.fixture
def small_steps(monkeypatch):
    """Makes each request of a replay copy only a few messages."""
    monkeypatch.setattr("mqlite.engine.messages.replay_copying._CHUNK_ROWS", 2)
    monkeypatch.setattr("mqlite.engine.admin.replays._CHUNKS_PER_CALL", 2)


def test_the_history_has_every_accepted_message_once(world, mq):
    mq.create_topic("orders", retain="7d")
    assert mq.send("orders", "before any subscription") == 0
    mq.subscribe("orders", "billing", expr='subject != "other"')
    mq.update_queue("billing", dedup_window="1h")
    for _ in range(2):
        mq.send("orders", "sent", message_id="m")
        mq.publish("orders", "keyed", idempotency_key="k")
        mq.publish("orders", "unmatched", subject="other", idempotency_key="u")
    mq.publish_batch("orders", [mqlite.publication("delayed", delay="1h"), "plain"])
    mq.cancel("billing", mq.send("orders", "canceled by number", delay="1h"))
    mq.cancel_message("orders", mq.publish("orders", "canceled by id").message_id)
    mq.create_schedule("tick", queue="orders", cron="0 0 1 1 *", body="scheduled")
    mq.run_schedule("tick")
    expected = [
        "before any subscription",
        "sent",
        "keyed",
        "unmatched",
        "delayed",
        "plain",
        "scheduled",
    ]
    assert texts(mq.peek("orders")) == expected
    drain(mq, "billing")
    world.later(2 * HOUR)
    drain(mq, "billing")
    assert texts(mq.peek("orders")) == expected
    assert [(each.queue, each.total) for each in mq.list_stats()] == [("billing", 0)]
    assert not mq.do(HasWork(queues=["billing"]))


def test_retaining_changes_no_other_result(make_world):
    def run(retain):
        world = make_world()
        mq, seen = world.mq, []

        def note(call, *arguments, **options):
            try:
                seen.append(call(*arguments, **options))
            except mqlite.MqliteError as error:
                seen.append(type(error))

        mq.create_topic("orders", retain=retain)
        note(mq.publish, "orders", "no subscription")
        mq.subscribe("orders", "billing", expr='subject == ""')
        first = mq.send("orders", "first")
        seen += [mq.send("orders", "unmatched", subject="x"), mq.send("orders", "next") - first]
        for subject in ("", "x"):
            published = mq.publish("orders", "a", subject=subject, idempotency_key=subject + "k")
            note(
                lambda s=subject: (
                    mq.publish("orders", "b", subject=s, idempotency_key=s + "k").duplicate
                )
            )
            note(lambda p=published: len(mq.get_message("orders", p.message_id).deliveries))
        plain = mq.publish("orders", "plain")
        drain(mq, "billing")
        note(mq.get_message, "orders", plain.message_id)
        note(mq.cancel_message, "orders", plain.message_id)
        world.later(25 * HOUR)
        note(lambda: mq.publish("orders", "b", idempotency_key="k").duplicate)
        mq.create_schedule("tick", queue="orders", cron="0 0 1 1 *", body="tick")
        for _ in range(2):
            note(lambda: mq.run_schedule("tick").status)
            drain(mq, "billing")
        note(
            lambda: [
                (run.status, run.finished_at_ms - world.clock.now())
                for run in mq.schedule_runs("tick")
            ]
        )
        return seen

    assert run("7d") == run(None)


def test_the_history_shares_the_body_and_frees_it(world, mq, orders):
    def payloads():
        return world.rows("SELECT count(*) FROM mqlite_payloads")[0][0]

    mq.publish("orders", "x" * 5000)
    assert payloads() == 1
    world.later(2 * HOUR)
    mq.publish("orders", "new")
    drain(mq, "billing")
    [space] = mq.status(space=True).space
    assert (space.queue, space.retained_bytes > 5000, payloads()) == ("orders", True, 2)
    mq.create_topic("orders")
    assert mq.list_topics()[0].retain_ms == 7 * 24 * HOUR
    mq.create_topic("orders", retain="1h")
    assert (texts(mq.peek("orders")), payloads()) == (["new"], 1)
    world.later(2 * HOUR)
    assert payloads() == 0
    for end in (
        lambda: mq.create_topic("orders", retain=0),
        lambda: mq.delete_topic("orders", discard_messages=True),
    ):
        mq.create_topic("orders", retain="1h")
        mq.send("orders", "again")
        drain(mq, "billing")
        end()
        world.maintain()
        assert payloads() == 0


def test_peek_pages_and_searches_the_history(mq, orders):
    published = mq.publish_batch(
        "orders",
        [
            mqlite.publication(json=n, group_id=f"g{n % 2}", properties={"n": str(n)})
            for n in range(7)
        ],
    )
    first = mq.peek("orders", max_messages=4)
    assert texts(first) + texts(mq.peek("orders", from_seq=first.next_from_seq)) == [*"0123456"]
    assert first[0].state == "retained"
    assert texts(mq.peek("orders", newest_first=True, max_messages=2)) == ["6", "5"]
    assert texts(mq.peek("orders", group_id="g1", expr="int(properties.n) > 1")) == ["3", "5"]
    assert texts(mq.peek("orders", message_id=published[2].message_id)) == ["2"]
    assert mq.peek("orders", state="active") == []


def test_a_replayed_message_keeps_its_identity_and_starts_afresh(world, mq, orders):
    mq.update_queue("billing", dedup_window="1d", default_ttl="3h", max_delivery_count=2)
    fields = {"subject": "s", "group_id": "g", "properties": {"k": "v"}, "priority": 3}
    mq.publish("orders", "event", reply_to="replies", **fields)
    mq.receive("billing")[0].abandon()
    [original] = drain(mq, "billing")
    world.later(4 * HOUR)
    assert mq.replay("billing", since="5h", dry_run=True).count == 1
    assert mq.stats("billing").total == 0
    assert mq.replay("billing", since="5h").count == 1
    assert mq.stats("billing").oldest_message_age_ms == 0
    assert mq.peek("billing")[0].expires_at_ms == world.clock.now() + 3 * HOUR
    [again] = mq.receive("billing")
    assert (original.replayed, again.replayed) == (False, True)
    assert (again.message_id, again.enqueued_at) == (original.message_id, original.enqueued_at)
    assert (again.text, again.reply_to, again.delivery_count, again.failure_count) == (
        "event",
        "",
        1,
        0,
    )
    assert {name: getattr(again, name) for name in fields} == fields
    assert mq.get_message("orders", again.message_id).published_at_ms == original.enqueued_at_ms
    again.reject()
    mq.create_queue("other")
    mq.redrive("billing", target="other")
    assert mq.receive("other")[0].replayed


def test_the_period_the_current_filter_and_a_scheduled_time(world, mq, orders):
    for number in range(5):
        mq.publish("orders", json=number, subject=str(number), delay="10h" if number == 3 else None)
        world.later(HOUR)
    drain(mq, "billing")
    mq.subscribe("orders", "billing", expr='subject != "2"')
    period = {"since": world.at(-4 * HOUR), "until": "2h"}
    assert mq.replay("billing", dry_run=True, **period).count == 2
    result = mq.replay("billing", **period)
    assert (result.count, result.examined, result.complete, result.warning) == (2, 3, True, "")
    assert texts(drain(mq, "billing")) == ["1"]
    assert [each.visible_at_ms - world.clock.now() for each in mq.peek("billing")] == [8 * HOUR] * 2


def test_a_short_history_is_replayed_and_reported(world, mq, orders, caplog):
    began = world.clock.now()
    mq.publish("orders", "event")
    world.later(HOUR)
    result = mq.replay("billing", since="1d")
    assert (result.count, result.complete, result.history_from_ms) == (1, False, began)
    assert "reaches back only to" in caplog.text
    world.later(8 * 24 * HOUR)
    assert mq.replay("billing", since="7d").complete
    mq.create_topic("orders", retain="30d")
    assert mq.replay("billing", since="8d").history_from_ms == world.clock.now() - 7 * 24 * HOUR


@pytest.mark.parametrize(
    "settings", [{}, {"ordering_mode": "strict_fifo"}, {"claim_order": "due_time"}]
)
def test_live_messages_wait_behind_a_replay(world, mq, orders, small_steps, settings):
    def publish(progress):
        # An async handle calls this on its event loop, which cannot wait for itself.
        with mq.inner.blocking() if "async" in world.way else nullcontext(mq) as other:
            assert not progress.cursor or other.receive("billing") == []
            assert not progress.cursor or "a replay of 'billing'" in str(other.status().warnings)
            world.clock.advance(1)
            for group in "ab":
                other.publish("orders", f"{group} live {len(steps)}", group_id=group)
        steps.append(progress.examined)

    steps = []
    mq.update_queue("billing", **settings)
    old = [f"{group} {number}" for group in "ab" for number in range(5)]
    mq.publish_batch("orders", [mqlite.publication(text, group_id=text[0]) for text in old])
    drain(mq, "billing")
    mq.publish("orders", "a waiting", group_id="a")
    [in_flight] = mq.receive("billing")
    assert mq.replay("billing", since="1h", progress=publish).count == 11
    assert steps == sorted(steps)
    assert len(steps) > 2
    in_flight.complete()
    handled = texts(drain(mq, "billing"))
    for group, waiting in (("a", ["a waiting"]), ("b", [])):
        live = [f"{group} live {number}" for number in range(len(steps))]
        assert [t for t in handled if t[0] == group] == [
            t for t in old if t[0] == group
        ] + waiting + live
    assert mq.status().warnings == []


@pytest.mark.parametrize("change", ["pause", "resume", "delete"])
def test_maintenance_finishes_an_abandoned_replay(world, mq, orders, small_steps, change):
    mq.publish_batch("orders", [*"abcdefg"])
    drain(mq, "billing")
    if change == "resume":
        mq.pause_queue("billing")
    request = Replay(queue="billing", since_ago_ms=HOUR, id="first")
    assert mq.do(request).cursor
    assert mq.do(HasWork(queues=["billing"])) == (change != "resume")
    with pytest.raises(InvalidArgument, match="already running"):
        mq.replay("billing", since="1h")
    with pytest.raises(InvalidArgument, match="being replayed"):
        mq.create_topic("orders", retain=0)
    if change == "delete":
        mq.delete_topic("orders", discard_messages=True)
        world.maintain()
        assert world.rows("SELECT * FROM mqlite_replays") == []
        return
    (mq.pause_queue if change == "pause" else mq.resume_queue)("billing")
    assert mq.receive("billing") == []
    world.maintain()
    assert mq.do(request).count == 7  # A retry starts nothing.
    assert mq.list_queues()[0].paused == (change == "pause")
    mq.resume_queue("billing")
    assert texts(drain(mq, "billing")) == [*"abcdefg"]


def test_a_late_subscription_gets_the_history_once(world, mq, orders):
    mq.publish("orders", "too old")
    world.later(2 * HOUR)
    mq.publish_batch("orders", [mqlite.publication(t, subject=t, group_id="g") for t in "abc"])
    for _ in range(2):
        mq.subscribe("orders", "search", expr='subject != "b"', since="1h")
    mq.publish("orders", "live", group_id="g")
    assert [(each.text, each.replayed) for each in drain(mq, "search")] == [
        ("a", True),
        ("c", True),
        ("live", False),
    ]
    assert mq.stats("billing").total == 5


def test_a_late_subscription_of_an_empty_database(mq):
    mq.create_topic("orders", retain="1d")
    mq.send("orders", "only in the history")
    mq.subscribe("orders", "search", since="1h")
    mq.send("orders", "live")
    assert texts(drain(mq, "search")) == ["only in the history", "live"]


def test_what_cannot_be_replayed_is_refused_with_the_remedy(mq, orders, caplog):
    mq.create_queue("plain")
    mq.subscribe("news", "reader")
    before = mq.list_queues(), mq.list_topics()
    for call, text in [
        (lambda: mq.replay("plain", since="1h"), "plain queue"),
        (lambda: mq.replay("orders", since="1h"), "one of its subscriptions"),
        (lambda: mq.replay("reader", since="1h"), "--retain"),
        (lambda: mq.replay("reader", since="1h", dry_run=True), "--retain"),
        (lambda: mq.subscribe("news", "late", since="1h"), "--retain"),
        (lambda: mq.subscribe("missing", "late", since="1h"), "--retain"),
        (lambda: mq.subscribe("orders", "late", since="1h", expr="=="), "unexpected"),
        (lambda: mq.replay("billing", since="1h", until="2h"), "earlier than since"),
        (lambda: mq.replay("billing", since="2999-01-01T00:00:00Z"), "future"),
        (lambda: mq.replay("billing", since="-1h"), "since"),
        (lambda: mq.replay("billing", since=0), "whole history"),
        (lambda: mq.replay("billing", since=None), "since must be given"),
        (lambda: mq.replay("billing", since=1_790_000_000), "Unix time"),
    ]:
        with pytest.raises(InvalidArgument, match=text):
            call()
    with pytest.raises(NotFound):
        mq.replay("biling", since="1h")
    assert (mq.list_queues(), mq.list_topics()) == before
    mq.publish("orders", "event")
    [completed] = drain(mq, "billing")
    assert mq.redrive("billing", [completed.seq_number]).count == 0
    assert "mqlite replay billing" in caplog.text


def test_a_delete_by_property_erases_from_the_history(world, mq, orders):
    mq.create_topic("news", retain="1d")
    for topic in ("orders", "news"):
        for tenant in ("acme", "other", "acme"):
            mq.send(topic, tenant, properties={"tenant": tenant})
    acme = {"properties": {"tenant": "acme"}}
    with pytest.warns(UserWarning, match="history of topic 'orders'.*history of topic 'news'"):
        assert mq.delete_matching(jobs_only=True, **acme) == 0
    assert mq.delete_matching(dry_run=True, **acme) == 6
    with pytest.warns(UserWarning, match="use erase"):
        assert mq.delete_matching(queue="billing", **acme) == 2
    assert mq.delete_matching(queue="news", **acme) == 2
    assert mq.delete_matching(**acme) == 2
    assert texts(mq.peek("orders") + mq.peek("news")) == ["other", "other"]
    assert world.rows("SELECT count(*) FROM mqlite_payloads") == [(2,)]


def test_a_buffered_message_is_in_the_history(world, mq, orders):
    published = mq.publish("orders", "buffered", wait=False)
    mq = world.reopen()  # Closing writes the buffer.
    assert [each.message_id for each in mq.peek("orders")] == [published.message_id]


@pytest.mark.parametrize("key", ["", "k"])
def test_an_undone_receive_leaves_a_message_replayed(world, mq, orders, key):
    mq.publish("orders", "event", idempotency_key=key, properties={"k": "v"})
    [original] = drain(mq, "billing")
    world.later(HOUR)
    mq.replay("billing", since="2h")
    mq.receive("billing", mode="receive_and_delete", attempt_id="lost")
    mq.do(CancelReceive(queue="billing", receive_attempt_id="lost"))
    [again] = mq.receive("billing")
    assert (again.replayed, again.enqueued_at, again.properties) == (
        True,
        original.enqueued_at,
        {"k": "v"},
    )


def test_a_replay_waits_behind_a_blocking_dead_letter(mq, orders):
    mq.update_queue("billing", block_on_dead_letter=True)
    mq.publish("orders", "placed", group_id="g")
    mq.receive("billing")[0].reject()
    assert mq.replay("billing", since="1h").count == 1
    assert mq.receive("billing") == []
    mq.purge("billing")
    assert [(each.text, each.replayed) for each in drain(mq, "billing")] == [("placed", True)]
