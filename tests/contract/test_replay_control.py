"""An operator can end a replay, and a replay delivers only what the manual says."""

import pytest

import mqlite
from contract.test_replay import HOUR, drain, texts
from mqlite import InvalidArgument, NotFound
from mqlite.requests.replays import CancelReplay, ContinueReplay, Replay
from mqlite.requests.topics import DeclareSubscription
from support.patience import eventually

ADVICE = "mqlite replay billing --cancel"


@pytest.fixture(autouse=True)
def _(mq, monkeypatch):
    """Each request of a replay or a cancel handles only a few messages."""
    monkeypatch.setattr("mqlite.engine.messages.replay_copying._CHUNK_ROWS", 2)
    monkeypatch.setattr("mqlite.engine.admin.replays._CHUNKS_PER_CALL", 3)
    monkeypatch.setattr("mqlite.engine.admin.replay_cancels._CHUNK_ROWS", 1)
    monkeypatch.setattr("mqlite.engine.admin.replay_cancels._CHUNKS_PER_CALL", 2)
    mq.create_topic("orders", retain="7d")
    mq.subscribe("orders", "billing")


def publish_history(mq):
    mq.publish_batch("orders", [mqlite.publication(str(n), group_id="ab"[n % 2]) for n in range(8)])
    drain(mq, "billing")


def begin_replay(mq):
    return mq.do(Replay(queue="billing", since_ago_ms=HOUR))


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_cancel_removes_only_the_copies_of_its_replay(world, mq, is_killed):
    publish_history(mq)
    mq.replay("billing", since="1h")
    waiting = texts(mq.peek("billing"))
    cursor = begin_replay(mq).cursor
    mq.publish("orders", "live", group_id="a")
    if is_killed:
        assert mq.do(CancelReplay(queue="billing", id="first")).cursor
        assert mq.receive("billing") == []
        assert "was canceled" in str(mq.status().warnings)
        world.later(HOUR // 2)
        assert mq.do(CancelReplay(queue="billing", id="first")).count == 4
    else:
        assert mq.cancel_replay("billing").count == 4
    assert texts(drain(mq, "billing")) == [*waiting, "live"]
    with pytest.raises(NotFound, match="was canceled"):
        mq.do(ContinueReplay(queue="billing", cursor=cursor))
    with pytest.raises(NotFound, match="no unfinished replay"):
        mq.cancel_replay("billing")
    assert mq.replay("billing", since="1h").count == 9


def test_a_cancel_keeps_an_operators_pause(mq):
    publish_history(mq)
    begin_replay(mq)
    mq.publish("orders", "live", group_id="a")
    mq.pause_queue("billing")
    mq.cancel_replay("billing")
    assert mq.receive("billing") == []
    mq.resume_queue("billing")
    assert texts(drain(mq, "billing")) == ["live"]


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_late_subscription_hears_what_it_misses(world, mq, caplog, is_waiting):
    publish_history(mq)
    now = world.clock.now()
    mq.do(DeclareSubscription(topic="orders", name="late", since_ms=0, only_record=is_waiting))
    result = mq.cancel_replay("late")
    assert (result.since_ms, result.until_ms) == (0, now)
    assert "'late' misses the messages published from 1970-01-01T00:00:00Z to 20" in caplog.text
    mq.publish("orders", "live")
    assert texts(drain(mq, "late")) == ["live"]


def test_calls_that_a_replay_delays_name_the_cancel(world, mq, caplog):
    publish_history(mq)
    begin_replay(mq)
    world.clock.advance(2000)
    mq.resume_queue("billing")
    mq.create_topic("orders", retain=1)
    assert caplog.text.count(ADVICE) == 2
    assert ADVICE in str(mq.status().warnings)
    for call in lambda: mq.create_topic("orders", retain=0), lambda: begin_replay(mq):
        with pytest.raises(InvalidArgument, match=ADVICE):
            call()


@pytest.mark.parametrize("way_to_cancel", ["force", "bulk"])
def test_only_the_last_cancel_before_its_time_removes_an_event(mq, way_to_cancel):
    def cancel_all(queue):
        if way_to_cancel == "bulk":
            mq.cancel_matching(queue=queue)
        for each in mq.peek(queue):
            mq.cancel(queue, each.seq_number, force=True)

    mq.subscribe("orders", "audit")
    mq.publish_batch("orders", ["due", mqlite.publication("tomorrow", delay="1d")])
    cancel_all("billing")
    assert texts(mq.peek("orders")) == ["due", "tomorrow"]
    cancel_all("audit")
    assert texts(mq.peek("orders")) == ["due"]


def test_canceling_a_copy_keeps_the_history_and_cancel_message_finds_unmatched_events(mq):
    handled = mq.publish("orders", "handled", subject="match")
    mq.subscribe("orders", "billing", expr='subject == "match"')
    drain(mq, "billing")
    unmatched = mq.publish_batch("orders", ["due", mqlite.publication("later", delay="1d")])
    mq.subscribe("orders", "late", since="1h")
    assert mq.cancel_matching(queue="late") == 3
    mq.unsubscribe("orders", "late")
    assert [mq.cancel_message("orders", each.message_id) for each in unmatched] == [[], []]
    with pytest.raises(NotFound):
        mq.cancel_message("orders", handled.message_id)
    assert texts(mq.peek("orders")) == ["handled"]


def test_a_released_event_is_replayed_without_its_delay(mq):
    mq.subscribe("orders", "audit")
    mq.publish("orders", "early", group_id="a", delay="1d")
    for queue in "audit", "billing":
        [event] = mq.peek("orders")
        assert event.visible_at_ms > event.enqueued_at_ms
        mq.deliver_now(queue, [mq.peek(queue)[0].seq_number])
    mq.replay("billing", since="1h")
    assert texts(drain(mq, "billing")) == ["early"] * 2


def test_a_replay_drops_the_repeats_that_the_window_dropped_live(world, mq):
    mq.subscribe("orders", "audit")
    mq.update_queue("billing", dedup_window="3h")
    for _ in range(7):
        mq.send_batch("orders", [mqlite.message("paid", message_id="7"), "no id"])
        world.clock.advance(HOUR)
    live = [(each.text, each.enqueued_at_ms) for each in drain(mq, "billing")]
    assert mq.replay("billing", since="1d", dry_run=True).count == len(live) == 6
    assert mq.replay("billing", since="1d").count == 6
    assert [(each.text, each.enqueued_at_ms) for each in drain(mq, "billing")] == live
    assert mq.replay("billing", since="2h").count == 2


def test_what_a_lower_retain_has_deleted_never_returns(world, mq, caplog, monkeypatch):
    monkeypatch.setattr("mqlite.engine.state.topic_history.CHUNK_ROWS", 1)
    mq.publish_batch("orders", ["old"] * 105)
    world.clock.advance(8000)
    mq.create_topic("orders", retain=7)
    assert "was 7d, and is now 7s; messages deleted: 105" in caplog.text
    mq.publish("orders", "expired, but not deleted yet")
    world.clock.advance(8000)
    mq.create_topic("orders", retain="7d")
    assert mq.replay("billing", since="1d").count == 0


def test_a_replay_mentions_a_blocked_group(mq):
    mq.update_queue("billing", block_on_dead_letter=True)
    mq.publish("orders", "poison", group_id="ada")
    mq.receive("billing")[0].reject()
    assert "group 'ada' of queue 'billing' is blocked" in mq.replay("billing", since="1h").warning


def test_a_replay_says_which_period_it_understood(world, mq):
    now = world.clock.now()
    for since, expected in {
        "Now": now,
        "1970-01-02Z": 24 * HOUR,
        "1970-01-02 UTC": 24 * HOUR,
        "1970-01-02+01:00": 23 * HOUR,
        "14:30:00 ago": now - 14.5 * HOUR,
    }.items():
        result = mq.replay("billing", since=since, until="now", dry_run=True)
        assert (result.since_ms, result.until_ms) == (expected, now)
    with pytest.raises(InvalidArgument, match=r"could be a time of day.* '14:30:00 ago'"):
        mq.replay("billing", since="14:30:00")
    with pytest.raises(InvalidArgument, match=r"could be a time of day.* 'in 09:00:00'"):
        mq.send("billing", "x", at="9:00:00")
    with pytest.raises(InvalidArgument, match="write 1970-01-02Z"):
        mq.replay("billing", since="1970-01-02")


def test_extreme_input_gets_a_short_error(mq):
    cursor = str([1, 0, 1, 0, 0, -(2**63), 2**63 - 1, 1, 0, 0, 0])
    for call in (
        lambda: mq.replay("billing", since="9" * 10_000_000),
        lambda: mq.create_topic("orders", retain=10**5000),
        lambda: mq.create_topic("orders", retain="9" * 5000 + "d"),
        lambda: mq.do(Replay(queue="billing", since_ms=0, dry_run=True, cursor=cursor)),
    ):
        with pytest.raises(InvalidArgument) as raised:
            call()
        assert len(str(raised.value)) < 500


@pytest.mark.parametrize("action", ["cancel_matching", "delete_matching"])
def test_a_bulk_action_warns_of_the_copies_to_come(mq, action):
    publish_history(mq)
    begin_replay(mq)
    with pytest.warns(UserWarning, match=ADVICE):
        assert getattr(mq, action)(queue="billing") == 4


def test_calls_say_that_a_late_subscription_is_not_attached_yet(mq, caplog):
    mq.do(DeclareSubscription(topic="orders", name="late", since_ms=0, only_record=True))
    mq.subscribe("orders", "late")
    mq.resume_queue("late")
    mq.subscribe("orders", "late", since="1h")
    mq.subscribe("orders", "late")
    assert caplog.text.count("mqlite replay late --cancel") == 2


@pytest.mark.parametrize("wait", [True, False])
def test_a_topics_only_subscription_gets_what_is_published_before_its_replay_begins(mq, wait):
    mq.unsubscribe("orders", "billing")
    with pytest.raises(mqlite.NoSubscription):
        mq.publish("orders", "too early", wait=wait)
    mq.do(DeclareSubscription(topic="orders", name="late", since_ago_ms=0, only_record=True))
    for _ in range(2):
        mq.publish("orders", "first", idempotency_key="once", wait=wait)
    eventually(lambda: mq.peek("orders"))
    mq.subscribe("orders", "late", since="1h")
    assert texts(drain(mq, "late")) == ["first"]


def test_a_retry_is_a_duplicate_while_the_replay_has_not_reached_its_original(mq):
    mq.unsubscribe("orders", "billing")
    mq.do(DeclareSubscription(topic="orders", name="late", since_ms=0, only_record=True))
    mq.publish_batch("orders", ["earlier"] * 100)
    mq.publish("orders", "first", idempotency_key="once")
    assert mq.do(ContinueReplay(queue="late")).cursor
    assert mq.publish("orders", "first", idempotency_key="once").duplicate
    assert not mq.publish("orders", "second", idempotency_key="other").duplicate
    mq.subscribe("orders", "late", since="1h")
    assert texts(drain(mq, "late"))[100:] == ["first", "second"]


def test_a_late_subscription_that_was_deleted_no_longer_counts(mq):
    mq.unsubscribe("orders", "billing")
    mq.do(DeclareSubscription(topic="orders", name="late", since_ms=0, only_record=True))
    mq.publish("orders", "accepted")
    mq.unsubscribe("orders", "late")
    with pytest.raises(mqlite.NoSubscription):
        mq.publish("orders", "refused")


def test_a_new_replay_names_an_unfinished_cancel(mq):
    publish_history(mq)
    begin_replay(mq)
    mq.do(CancelReplay(queue="billing"))
    with pytest.raises(InvalidArgument, match="repeat the cancel"):
        begin_replay(mq)


@pytest.mark.parametrize("order", [("billing", "late"), ("late", "billing")])
def test_plain_cancels_withdraw_a_delayed_event_in_any_order(mq, order):
    mq.publish("orders", "charge", delay="1h")
    mq.subscribe("orders", "late", since="1h")
    for name in order:
        mq.cancel(name, mq.peek(name)[0].seq_number)
    assert mq.replay("billing", since="1h").count == 0
