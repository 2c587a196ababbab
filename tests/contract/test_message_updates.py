"""Correcting a message in place."""

import logging

import msgspec
import pytest

import mqlite
from contract.ways import together
from mqlite import InvalidArgument, NotFound, VersionConflict

LARGE = "x" * 5000
"""Such a body is stored apart from its message, and subscriptions share it."""


def reject(mq, queue):
    [message] = mq.receive(queue)
    message.reject(reason="Malformed")
    return mq.peek(queue, from_seq=message.seq_number, max_messages=1)[0]


def drain(mq, queue):
    texts = []
    while messages := mq.receive(queue):
        texts.append(messages[0].text)
        messages[0].complete()
    return texts


@pytest.mark.parametrize("old", ["bad", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("new", ["", "fix", LARGE.upper()], ids=["empty", "small", "large"])
def test_a_corrected_event_keeps_its_place_and_others_keep_the_original(mq, old, new):
    mq.subscribe("orders", "billing")
    mq.update_queue("billing", block_on_dead_letter=True)
    mq.subscribe("orders", "shipping")
    for body in old, "canceled":
        mq.publish("orders", body, group_id="ada")
    dead = reject(mq, "billing")
    mq.update_message("billing", dead, body=new)
    assert drain(mq, "billing") == []
    mq.redrive("billing", [dead.seq_number])
    assert drain(mq, "billing") == [new, "canceled"]
    assert drain(mq, "shipping") == [old, "canceled"]


@pytest.mark.parametrize("state", ["active", "scheduled", "deferred", "dead_lettered"])
def test_only_the_given_parts_change(mq, state):
    mq.create_queue("q")
    fields = {"subject": "s", "group_id": "g", "message_id": "m", "priority": 3, "ttl": "2h"}
    delay = "1h" if state == "scheduled" else None
    mq.send("q", json=1, properties={"a": "1", "b": "2", "c": "3"}, delay=delay, **fields)
    if state in ("deferred", "dead_lettered"):
        getattr(mq.receive("q")[0], "defer" if state == "deferred" else "reject")()
    [old] = mq.peek("q")
    assert old.state == state
    mq.update_message("q", old, properties={"b": "é", "d": "4"}, unset=["c", "absent"])
    mq.update_message("q", old.seq_number, json=2, subject="")
    changes = {"body": b"2", "subject": "", "properties": {"a": "1", "b": "é", "d": "4"}}
    [new] = mq.peek("q")
    changes["failure_group"] = new.failure_group  # It depends on the subject.
    assert new == msgspec.structs.replace(old, **changes)


@pytest.mark.parametrize("change", [{"body": "y"}, {"subject": "y"}, {"properties": {"y": "y"}}])
def test_a_peeked_message_never_overwrites_a_colleagues_change(mq, change):
    mq.create_queue("q")
    mq.send("q", "x")
    dead = reject(mq, "q")
    mq.update_message("q", dead, **change)
    with pytest.raises(VersionConflict, match="has changed since it was read"):
        mq.update_message("q", dead, body="mine")
    [current] = mq.peek("q")
    mq.redrive("q")
    mq.update_message("q", current, body="mine")
    assert drain(mq, "q") == ["mine"]


def test_a_truncated_message_is_not_written_back(mq):
    mq.create_queue("q")
    mq.send("q", LARGE)
    [start] = mq.peek("q", body_bytes=10)
    with pytest.raises(VersionConflict, match="truncated"):
        mq.update_message("q", start, body=start.body.upper())
    assert drain(mq, "q") == [LARGE]


def test_one_of_several_simultaneous_corrections_wins_and_is_delivered(mq):
    for name in "billing", "shipping":
        mq.subscribe("orders", name)
    for _ in range(10):
        mq.publish("orders", LARGE)
        [seen] = mq.peek("billing")

        def act(index, seen=seen):
            if index == 0:
                return drain(mq, "billing")
            try:
                mq.update_message("billing", seen, body=f"{index}{LARGE}")
            except (VersionConflict, NotFound, InvalidArgument):
                return []
            return [f"{index}{LARGE}"]

        delivered, *won = together(4, act)
        assert delivered + drain(mq, "billing") == ([e for each in won for e in each] or [LARGE])
        assert drain(mq, "shipping") == [LARGE]


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({}, "give at least one"),
        ({"body": "a", "json": 1}, "not both"),
        ({"body": {"a": 1}}, "body"),
        ({"subject": 1}, "subject"),
        ({"properties": {"a": 1}}, "properties"),
        ({"properties": {"mqlite.x": "1"}}, "mqlite's own"),
        ({"unset": ["mqlite.x"]}, "mqlite's own"),
        ({"unset": "tenant"}, "unset"),
        ({"properties": {"a": "1"}, "unset": ["a"]}, "both set and unset"),
        ({"body": "x" * 10_001}, "10000|10,000"),
    ],
)
def test_bad_input_changes_nothing(make_world, changes, error):
    mq = make_world(max_message_bytes=10_000).mq
    mq.create_queue("q")
    mq.send("q", "x")
    before = mq.peek("q")
    with pytest.raises((InvalidArgument, mqlite.MessageTooLarge), match=error):
        mq.update_message("q", before[0], **changes)
    assert mq.peek("q") == before


def test_messages_that_cannot_be_corrected(mq):
    mq.create_queue("q")
    mq.create_queue("other")
    seq = mq.send("q", "x")
    with pytest.raises(InvalidArgument, match="one message from peek"):
        mq.update_message("q", mq.peek("q"), body="y")
    with pytest.raises(NotFound):
        mq.update_message("other", seq, body="y")
    [held] = mq.receive("q")
    with pytest.raises(InvalidArgument, match="a receiver has it"):
        mq.update_message("q", seq, body="y")
    held.complete()
    with pytest.raises(NotFound, match="no unfinished message"):
        mq.update_message("q", seq, body="y")
    with pytest.raises(InvalidArgument, match="use update_job"):
        mq.update_message("q", mq.enqueue("q", subject="task").seq_number, body="y")
    with pytest.raises(InvalidArgument, match="Celery"):
        mq.update_message("q", mq.send("q", "x", properties={"kombu": "{}"}), body="y")


def test_a_senders_retry_stays_a_duplicate(mq):
    mq.create_queue("q", dedup_window="1h")
    seq = mq.send("q", "bad", message_id="m")
    mq.update_message("q", seq, body="fix")
    assert mq.send("q", "bad", message_id="m") == seq
    mq.subscribe("orders", "billing")
    mq.publish("orders", "bad", idempotency_key="k")
    mq.update_message("billing", mq.peek("billing")[0], body="fix")
    assert mq.publish("orders", "bad", idempotency_key="k").duplicate
    assert (drain(mq, "q"), drain(mq, "billing")) == (["fix"], ["fix"])


def test_a_correction_cannot_move_an_event_to_another_tenant(mq):
    mq.subscribe("orders", "first", expr="properties.tenant == 'a'")
    mq.publish("orders", "x", properties={"tenant": "a"})
    dead = reject(mq, "first")
    with pytest.raises(InvalidArgument, match="publish the corrected event"):
        mq.update_message("first", dead, properties={"tenant": "b"})
    assert mq.peek("first") == [dead]


def test_a_redrive_filters_a_corrected_filter_error_again(mq):
    mq.subscribe("orders", "large", expr="body_json.total > 100")
    for _ in range(2):
        mq.publish("orders", json={"total": "many"})
    assert mq.redrive("large").filter_errors == 2
    for dead, total in zip(mq.peek("large"), (5, 500), strict=True):
        mq.update_message("large", dead, json={"total": total})
    result = mq.redrive("large")
    assert (result.count, result.filtered_out) == (1, 1)
    assert drain(mq, "large") == ['{"total":500}']


def test_the_history_keeps_the_original_and_a_replays_copy_its_time(world, mq):
    mq.subscribe("orders", "billing")
    mq.create_topic("orders", retain="1h")
    mq.publish("orders", "bad")
    [original] = mq.peek("billing")
    mq.update_message("billing", original, body="fix")
    world.later(1000)
    mq.subscribe("orders", "late", since="1h")
    [copy] = mq.peek("late")
    assert (copy.text, copy.replayed) == ("bad", True)
    mq.update_message("late", copy, body="fix")
    assert mq.peek("late") == [msgspec.structs.replace(copy, body=b"fix")]
    mq.publish("orders", "delayed", delay="1m")
    with pytest.raises(InvalidArgument, match="published for a later time"):
        mq.update_message("billing", mq.peek("billing", state="scheduled")[0], body="y")


def test_an_erasure_goes_by_the_new_properties(mq):
    mq.create_queue("q")
    seq = mq.send("q", LARGE, properties={"customer": "typo", "region": "eu"})
    mq.update_message("q", seq, properties={"customer": "ada"})
    mq.erase(properties={"customer": "typo"})
    assert mq.stats("q").active == 1
    mq.erase(properties={"customer": "ada", "region": "eu"})
    assert mq.peek("q") == []


@pytest.mark.without("processes", "another process writes the log")
def test_the_log_names_the_changed_parts_but_no_values(mq, caplog):
    mq.create_queue("q")
    seq = mq.send("q", "old secret")
    with caplog.at_level(logging.INFO, "mqlite"):
        mq.update_message("q", seq, body="new secret", subject="secret")
    assert f'queue="q" seq_number={seq} changed="body,subject"' in caplog.text
    assert "secret" not in caplog.text
