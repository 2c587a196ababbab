"""What callers store has a limit, and pages are bounded in bytes."""

from __future__ import annotations

import itertools

import pytest

import mqlite
from mqlite.engine import sizes
from mqlite.engine.admin import topics
from mqlite.engine.messages import receive, send
from mqlite.engine.messages.views import browse
from mqlite.types.limits import MAX_PROPERTIES, MAX_PROPERTIES_BYTES, MAX_TEXT_BYTES
from mqlite.types.messages import MESSAGE_TEXT_FIELDS

PAGE_BYTES = 10_000
WIDE = "€" * 1000  # three bytes a character: four fill a page


@pytest.fixture
def small_pages(monkeypatch):
    for module in (browse, receive, sizes):
        monkeypatch.setattr(module, "MAX_RESPONSE_BYTES", PAGE_BYTES)


def pages(mq, **wanted):
    lengths, start = [], 0
    while True:
        page = mq.peek("q", from_seq=start, **wanted)
        lengths.append(len(page))
        if not (start := page.next_from_seq):
            return lengths


def test_text_fields_are_limited_in_bytes(mq):
    mq.create_queue("q")
    largest = "é" * (MAX_TEXT_BYTES // 2)
    for field in MESSAGE_TEXT_FIELDS:
        with pytest.raises(mqlite.MessageTooLarge, match=f"{field} is over the limit of 65536"):
            mq.send("q", **{field: largest + "x"})
    mq.send("q", **dict.fromkeys(MESSAGE_TEXT_FIELDS, largest))
    [message] = mq.receive("q")
    assert {getattr(message, field) for field in MESSAGE_TEXT_FIELDS} == {largest}


@pytest.mark.parametrize(
    "properties",
    [
        {"k": "é" * (MAX_PROPERTIES_BYTES // 2)},
        dict.fromkeys(map(str, range(MAX_PROPERTIES + 1)), ""),
    ],
    ids=["bytes", "keys"],
)
def test_properties_are_limited_on_every_way_in(mq, properties):
    mq.create_queue("q")
    mq.subscribe("t", "s")
    for call in (
        lambda: mq.send_batch("q", ["first", mqlite.message(properties=properties)]),
        lambda: mq.publish("t", properties=properties, wait=False),
        lambda: mq.enqueue("q", properties=properties),
        lambda: mq.create_schedule("s", queue="q", cron="* * * * *", properties=properties),
    ):
        with pytest.raises(mqlite.MessageTooLarge, match="properties"):
            call()
    assert (mq.stats("q").total, mq.stats("s").total, mq.list_schedules()) == (0, 0, [])


def test_keys_and_blank_filters_are_limited(mq):
    mq.subscribe("t", "s")
    with pytest.raises(mqlite.MessageTooLarge, match="idempotency_key"):
        mq.publish("t", idempotency_key="k" * (MAX_TEXT_BYTES + 1))
    with pytest.raises(mqlite.MessageTooLarge, match="expr"):
        mq.subscribe("t", "s", expr=" " * (MAX_TEXT_BYTES + 1))


def test_the_reason_of_a_rejection_is_cut_and_the_call_can_be_retried(mq):
    mq.create_queue("q")
    mq.send("q", "x")
    [message] = mq.receive("q")
    for _ in range(2):
        mq.reject("q", *message.lease, "r" * MAX_TEXT_BYTES, "€" * MAX_TEXT_BYTES)
    [dead] = mq.peek("q")
    assert dead.dead_letter_reason == "r" * MAX_TEXT_BYTES
    assert dead.dead_letter_description.endswith("€…[truncated]")
    assert MAX_TEXT_BYTES - 3 <= len(dead.dead_letter_description.encode()) <= MAX_TEXT_BYTES


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    "fields",
    [{"properties": {"k": WIDE}}, {"subject": WIDE}, {"message_id": WIDE}],
    ids=["properties", "subject", "message_id"],
)
def test_a_page_counts_the_bytes_of_all_fields(mq, fields):
    mq.create_queue("q")
    seqs = mq.send_batch("q", [mqlite.message(**fields)] * 10)
    assert pages(mq) == pages(mq, expr="true") == [4, 4, 2]
    for length in (4, 4, 2):
        batch = mq.receive("q", max_messages=10)
        assert len(batch) == length
        for message in batch:
            message.defer()
    assert [each.seq_number for each in mq.receive_deferred("q", seqs)] == seqs[:4]
    mq.send_batch("q", [mqlite.message(**fields)] * 10)
    assert len(mq.receive("q", max_messages=10, mode="receive_and_delete")) == 4


@pytest.mark.usefixtures("small_pages")
def test_a_page_of_dead_letters_counts_their_descriptions(mq):
    mq.create_queue("q")
    mq.send_batch("q", ["x"] * 6)
    for message in mq.receive("q", max_messages=6):
        message.reject("why", WIDE)
    assert pages(mq, state="dead_lettered") == [4, 2]


@pytest.mark.usefixtures("small_pages")
def test_schedules_come_in_pages(mq):
    names = [(queue, name) for queue in "ab" for name in "xyz"]
    for queue, name in names:
        mq.create_queue(queue)
        mq.create_schedule(name, queue=queue, cron="* * * * *", body=WIDE)
    first = mq.list_schedules(limit=100)
    rest = mq.list_schedules(after=first[-1], limit=100)
    assert (len(first), len(rest)) == (4, 2)
    assert mq.list_schedules(after=rest[-1], limit=100) == []
    assert mq.list_schedules() == first + rest
    assert [(each.queue, each.name) for each in first + rest] == names


def test_messages_stored_under_higher_limits_are_still_delivered(world, monkeypatch):
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", subject=WIDE)
    mq.create_schedule("s", queue="q", cron="* * * * *", subject=WIDE)
    monkeypatch.setattr(sizes, "MAX_TEXT_BYTES", 100)
    monkeypatch.setattr(send, "_SHORT_METADATA_CHARS", 25)
    with pytest.raises(mqlite.MessageTooLarge):
        mq.send("q", subject=WIDE)
    mq.receive("q")[0].reject()
    mq.redrive("q")
    world.later(60_000)
    assert [each.subject for each in mq.receive("q", max_messages=5)] == [WIDE, WIDE]


@pytest.mark.parametrize("expr", ["", "body_size > 0"])
def test_fan_out_is_limited(mq, monkeypatch, expr):
    monkeypatch.setattr(sizes, "MAX_FAN_OUT", 4)
    monkeypatch.setattr(topics, "MAX_SUBSCRIPTIONS", 2)
    for name in "ab":
        mq.subscribe("t", name, expr=expr)
    with pytest.raises(mqlite.InvalidArgument, match="at most 2 subscriptions"):
        mq.subscribe("t", "c")
    mq.subscribe("t", "a", expr=expr)
    for call in (mq.send_batch, mq.publish_batch):
        with pytest.raises(mqlite.MessageTooLarge, match="4 deliveries"):
            call("t", ["x"] * 3)
        call("t", ["x"] * 2)
    assert mq.stats("a").total == 4


def test_arguments_are_refused_before_they_are_expanded():
    with mqlite.open(":memory:") as mq:
        mq.create_queue("q")
        large = "x" * (1 << 20)
        for call in (
            lambda: mq.send_batch("q", itertools.repeat(b"")),
            lambda: mq.publish_batch("q", itertools.repeat(b"")),
            lambda: mq.deliver_now("q", itertools.count()),
            lambda: mq.send("q", properties=dict.fromkeys(map(str, range(2000)), large)),
            lambda: mq.send_batch("q", [large.encode()] * 1025),
            lambda: mqlite.chain(*[[mqlite.job("q")] * 1001] * 2),
        ):
            with pytest.raises(mqlite.MessageTooLarge):
                call()
