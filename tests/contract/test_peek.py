"""Browsing: what peek shows, finds and explains, and how it goes on."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import HOUR, SECOND, bodies, counts, one, peeked, seqs
from contract.ways import World
from mqlite import OutMessage
from mqlite.engine.messages.views import browse
from mqlite.queue import MQ
from mqlite.types.messages import Hold


def test_peek_shows_every_state_in_order_without_locking_or_tokens(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send_batch("q", [b"dead", b"deferred", b"locked", b"active"])
    one(mq, "q").reject()
    one(mq, "q").defer()
    held = one(mq, "q")
    mq.send("q", b"scheduled", at=world.at(SECOND))
    for _ in range(2):
        found = mq.peek("q")
        assert bodies(found) == [b"dead", b"deferred", b"locked", b"active", b"scheduled"]
        assert [m.state for m in found] == [
            "dead_lettered",
            "deferred",
            "locked",
            "active",
            "scheduled",
        ]
    assert all(message.lock_token == "" for message in found)
    assert [message.locked_until_ms for message in found] == [0, 0, held.locked_until_ms, 0, 0]


@pytest.mark.parametrize("state", ["active", "locked", "deferred", "scheduled", "dead_lettered"])
def test_peek_by_state(world: World, state: str) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send_batch("q", [b"dead_lettered", b"deferred", b"locked", b"active"])
    one(mq, "q").reject()
    one(mq, "q").defer()
    one(mq, "q")
    mq.send("q", b"scheduled", at=world.at(SECOND))
    assert bodies(mq.peek("q", state=state)) == [state.encode()]


def test_peek_can_cut_bodies(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", [b"a long one", b"b"])
    found = mq.peek("q", expr="body_size > 0", body_bytes=3)
    assert [(message.body, message.body_size) for message in found] == [(b"a l", 10), (b"b", 1)]
    assert [message.body_size for message in mq.peek("q")] == [0, 0]


def test_peek_pages_from_a_number_and_to_a_maximum(mq: MQ) -> None:
    mq.create_queue("q")
    mq.create_queue("other")
    for n in range(50):
        mq.send("q" if n % 2 == 0 else "other", b"%d" % n)
    assert len(mq.peek("q")) == 25
    assert bodies(mq.peek("q", from_seq=4, max_messages=3)) == [b"4", b"6", b"8"]
    assert len(mq.peek("q", max_messages=1000)) == 25
    mq.send_batch("q", [b""] * 20)
    assert len(mq.peek("q")) == 32


def pages(mq: MQ, **wanted: object) -> list[list[int]]:
    """The numbers on each page, up to the last."""
    found = [mq.peek("q", **wanted)]
    while found[-1].next_from_seq:
        found.append(mq.peek("q", **{**wanted, "from_seq": found[-1].next_from_seq}))
    return [seqs(page) for page in found]


def test_pages_in_both_orders(mq: MQ) -> None:
    """In the order of their numbers, not in that in which they can be claimed."""
    mq.create_queue("q")
    in_line = mqlite.message(group_id="g")
    mq.send_batch("q", [b"", mqlite.message(priority=1), in_line, in_line, b""])
    assert counts(mq, "q") == {"active": 5}
    assert pages(mq, max_messages=2) == [[1, 2], [3, 4], [5]]
    assert pages(mq, max_messages=2, newest_first=True) == [[5, 4], [3, 2], [1]]
    assert pages(mq, max_messages=5, newest_first=True) == [[5, 4, 3, 2, 1]]
    assert pages(mq, max_messages=2, newest_first=True, from_seq=2) == [[2, 1]]


def test_several_states(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", [b"dead", b"deferred", b"locked", b"active"])
    one(mq, "q").reject()
    one(mq, "q").defer()
    one(mq, "q")
    found = mq.peek("q", state=["active", "dead_lettered"])
    assert bodies(found) == [b"dead", b"active"]
    assert bodies(mq.peek("q", state=["locked", "deferred"], newest_first=True)) == [
        b"locked",
        b"deferred",
    ]


SAID = [
    OutMessage(body=b'{"total": 5}', message_id="a", group_id="g", subject="order.paid"),
    OutMessage(body=b'{"total": 50}', message_id="b", group_id="g", subject="order.created"),
    OutMessage(body=b"text", message_id="0" * 36, group_id="h", subject="order.paid"),
    OutMessage(body=b"", message_id="a", properties={"region": "eu", "tier": "1"}),
    OutMessage(body=b"", properties={"region": "eu"}),
]


@pytest.mark.parametrize("ordering", ["standard", "strict_fifo"])
def test_peek_searches_by_fields_and_by_expression(mq: MQ, ordering: str) -> None:
    mq.create_queue("q", ordering_mode=ordering)
    mq.send_batch("q", SAID)
    one(mq, "q").reject()
    for wanted, found in [
        ({"message_id": "a"}, [1, 4]),
        ({"message_id": "0" * 36}, [3]),
        ({"message_id": "a", "state": "active"}, [4]),
        ({"group_id": "g"}, [1, 2]),
        ({"group_id": "g", "newest_first": True}, [2, 1]),
        ({"group_id": "g", "state": "dead_lettered"}, [1]),
        ({"subject": "order.paid"}, [1, 3]),
        ({"properties": {"region": "eu"}}, [4, 5]),
        ({"properties": {"region": "eu", "tier": "1"}}, [4]),
        ({"expr": "body_json.total > 20"}, [2]),
        ({"expr": 'subject startsWith "order"', "group_id": "h"}, [3]),
        ({"expr": "true", "from_seq": 3}, [3, 4, 5]),
        ({"subject": "nothing"}, []),
    ]:
        assert [seq for page in pages(mq, **wanted) for seq in page] == found, wanted


def test_a_filter_that_cannot_be_used_is_refused_with_the_place(mq: MQ) -> None:
    mq.create_queue("q")
    with pytest.raises(mqlite.InvalidArgument, match=r"(?s)nonsense.*\^"):
        mq.peek("q", expr="nonsense == 1")


def test_a_search_reports_the_first_error_of_its_filter_without_values(mq: MQ) -> None:
    mq.create_queue("q")
    for body in {}, {"total": "secret"}, {"total": 500}:
        mq.send("q", json=body)
    for expr, error in (
        ("body_json.total > 100", "string > int"),
        ("int(body_json.total) > 100", "int(…)"),
    ):
        page = mq.peek("q", expr=expr)
        assert (seqs(page), error in page.warning, "secret" in page.warning) == ([3], True, False)
    assert mq.peek("q", expr="body_json.missing > 100").warning == ""


@pytest.mark.parametrize("target", ["q", "topic"])
@pytest.mark.parametrize("dry_run", [True, False])
def test_a_bulk_action_fails_at_its_end_if_its_filter_has(
    mq: MQ, target: str, dry_run: bool
) -> None:
    mq.create_topic("topic", retain="1d")
    mq.subscribe("topic", "q")
    for total in "500", 500:
        mq.publish("topic", json={"total": total}, properties={"tenant": "a"})
    selection = {"queue": target, "properties": {"tenant": "a"}, "expr": "body_json.total > 100"}
    with pytest.raises(
        mqlite.InvalidArgument, match=r"change.? 1, but is incomplete: .*string > int"
    ):
        mq.delete_matching(**selection, dry_run=dry_run)
    if target == "q":
        assert len(mq.peek("q")) == (2 if dry_run else 1)
    # A message that lacks the value is a mismatch.
    assert mq.delete_matching(**selection | {"expr": "body_json.weight > 100"}) == 0


def test_a_delete_from_all_queues_fails_if_its_filter_has_in_a_history(mq):
    mq.create_topic("topic", retain="1d")
    mq.send("topic", json={"total": "500"}, properties={"tenant": "a"})
    with pytest.raises(mqlite.InvalidArgument, match=r"incomplete: .*string > int"):
        mq.delete_matching(properties={"tenant": "a"}, expr="body_json.total > 100")


def test_a_bounded_search_reports_where_to_continue(
    mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(browse, "MAX_EXAMINED_MESSAGES", 60)
    mq.create_queue("q")
    mq.send_batch("q", [OutMessage(subject="x" if n in (10, 190) else "") for n in range(1, 201)])
    first = mq.peek("q", subject="x", max_messages=20)
    assert (seqs(first), first.examined, first.next_from_seq) == ([10], 60, 61)
    assert pages(mq, subject="x", max_messages=20) == [[10], [], [], [190]]
    assert pages(mq, subject="x", max_messages=1) == [[10], [], [], [190], []]


def test_a_filter_that_takes_too_long_ends_the_page(
    mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The one that takes longest alone is passed over, as a subscription would not get it."""
    monkeypatch.setattr("mqlite.expr.WORK_BUDGET", 20_000)
    mq.create_queue("q")
    mq.send_batch("q", [b"%d" % size for size in (1, 15_000, 15_000, 100_000, 1)])
    expr = "none(1..int(body_text), # < 0)"
    assert pages(mq, expr=expr) == [[1, 2], [3], [], [5]]


def test_each_message_reports_why_it_is_held(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", max_delivery_count=2)
    due = world.clock.now() + HOUR

    def hold(seq: int) -> Hold | None:
        return peeked(mq, "q", seq).hold

    mq.send_batch("q", [OutMessage(group_id="g"), OutMessage(group_id="g"), OutMessage()])
    mq.send("q", b"", at=world.at(HOUR))
    mq.send("q", b"", ttl="1s")
    assert [hold(seq) for seq in (1, 2, 3, 4)] == [
        Hold("ready"),
        Hold("behind", seq_number=1),
        Hold("ready"),
        Hold("scheduled", until_ms=due),
    ]
    held = one(mq, "q")
    assert hold(1) == Hold("locked", until_ms=held.locked_until_ms)
    held.defer()
    assert hold(1) == Hold("deferred")
    mq.pause_queue("q")
    assert hold(3) == Hold("queue_paused")
    assert hold(2) == Hold("behind", seq_number=1)
    world.clock.advance(SECOND)
    assert hold(5) == Hold("expired")


def test_a_paused_topic_holds_the_messages_of_its_subscriptions(mq: MQ) -> None:
    mq.subscribe("t", "s")
    mq.send("t", b"")
    mq.pause_topic("t")
    assert mq.peek("s")[0].hold == Hold("topic_paused")


def test_each_message_reports_its_last_failure(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", max_delivery_count=2)
    mq.send("q", b"")
    assert peeked(mq, "q", 1).last_error == ""
    one(mq, "q").abandon("1m", error="no stock")
    parked = peeked(mq, "q", 1)
    assert (parked.last_error, parked.last_failed_at_ms) == ("no stock", world.clock.now())
    assert parked.hold == Hold("scheduled", until_ms=world.clock.now() + 60 * SECOND)
    world.later(60 * SECOND)
    one(mq, "q").abandon(error="still none" * 200)
    dead = peeked(mq, "q", 1)
    assert (dead.hold, dead.dead_lettered_at_ms) == (Hold("dead_lettered"), world.clock.now())
    assert dead.last_error == "still none" * 100
    assert dead.dead_letter_description == "still none" * 200
