"""What a send accepts, keeps and refuses."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum

import msgspec
import pydantic
import pytest

import mqlite
from contract.looks import SECOND, bodies, counts, one, peeked, seqs
from contract.ways import World
from mqlite import OutMessage
from mqlite.queue import MQ
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES

FIELDS = {
    "message_id": "id-1",
    "group_id": "group-1",
    "subject": "orders.created",
    "correlation_id": "correlation-1",
    "reply_to": "replies",
    "content_type": "application/json",
    "properties": {"tenant": "a", "empty": "", "naïve": "日本語 🐝"},
    "priority": 7,
}


def test_every_field_comes_back(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    seq = mq.send("q", b"\x00body\x00", **FIELDS)
    seen = peeked(mq, "q", seq)
    received = one(mq, "q")
    for message in (seen, received):
        for name, value in FIELDS.items():
            assert getattr(message, name) == value, name
        assert message.body == b"\x00body\x00"
        assert message.enqueued_at_ms == world.clock.now()


def test_every_field_of_a_batch_comes_back(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", [OutMessage(body=b"a", **FIELDS), OutMessage(body=b"b", subject="s")])
    first, second = mq.receive("q", max_messages=2)
    assert {name: getattr(first, name) for name in FIELDS} == FIELDS
    assert (second.subject, second.properties, second.priority) == ("s", {}, 0)


@pytest.mark.parametrize("body", [b"", "", bytearray()], ids=["bytes", "text", "bytearray"])
def test_an_empty_body_is_legal(mq: MQ, body: bytes) -> None:
    mq.create_queue("q")
    seq = mq.send("q", body)
    assert peeked(mq, "q", seq).body == b""
    assert one(mq, "q").body == b""


@pytest.mark.parametrize(
    "body",
    [bytes(range(256)), b"\xff\xfe\xed\xa0\x80", "snow ☃ 🐝".encode(), memoryview(b"view")],
    ids=["all-bytes", "invalid-utf8", "utf8", "memoryview"],
)
def test_a_body_is_opaque_bytes(mq: MQ, body: bytes) -> None:
    mq.create_queue("q")
    mq.send("q", body)
    assert one(mq, "q").body == bytes(body)


def test_text_is_sent_as_utf8(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send("q", "žluťoučký")
    assert one(mq, "q").body == "žluťoučký".encode()


class Order(msgspec.Struct):
    id: int


@dataclass
class Line:
    orders: list[Order]


class Model(pydantic.BaseModel):
    id: int = pydantic.Field(alias="order-id")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"id": 1}, '{"id":1}'),
        (Line([Order(1)]), '{"orders":[{"id":1}]}'),
        ([Model(**{"order-id": 1})], '[{"order-id":1}]'),
        (None, "null"),
    ],
    ids=["dict", "dataclass", "pydantic", "null"],
)
def test_the_json_argument_sets_body_and_content_type(mq: MQ, value: object, text: str) -> None:
    mq.create_queue("q")
    mq.subscribe("t", "s")
    mq.send("q", json=value, subject="s")
    mq.send_batch("q", [mqlite.message(json=value), mqlite.message(json=value, content_type="x")])
    mq.publish("t", json=value)
    mq.create_schedule("nightly", queue="q", cron="0 3 * * *", json=value)
    mq.run_schedule("nightly")
    sent = [*mq.receive("q", max_messages=4), one(mq, "s")]
    assert {message.text for message in sent} == {text}
    json = "application/json"
    assert [message.content_type for message in sent] == [json, json, "x", json, json]
    assert sent[0].subject == "s"


def test_a_delay_is_a_duration_until_it_is_visible(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.subscribe("t", "s")
    now = world.clock.now()
    numbers = [mq.send("q", "a", delay="5s"), *mq.send_batch("q", ["b"], delay=5)]
    assert {peeked(mq, "q", number).visible_at_ms for number in numbers} == {now + 5000}
    assert mq.publish("t", "c", delay="5s").scheduled_at_ms == now + 5000


def test_strange_text_in_metadata_comes_back_unchanged(mq: MQ, nul: str) -> None:
    mq.create_queue("q")
    text = 'tab\t newline\n quote" backslash\\ <&>\u2028\u2029 \U0001f41d \u00e9 e\u0301' + nul
    mq.send("q", "a", subject=text, group_id=text, properties={text: text, "": "empty key"})
    message = one(mq, "q")
    assert (message.subject, message.group_id) == (text, text)
    assert message.properties == {text: text, "": "empty key"}


def test_a_body_of_the_default_limit_passes_and_one_byte_more_does_not(mq: MQ) -> None:
    assert DEFAULT_MAX_MESSAGE_BYTES == 1024 * 1024
    mq.create_queue("q")
    body = b"\xa5" * DEFAULT_MAX_MESSAGE_BYTES
    mq.send("q", body)
    with pytest.raises(mqlite.MessageTooLarge):
        mq.send("q", body + b"x")
    assert one(mq, "q").body == body
    assert counts(mq, "q") == {"locked": 1}


def test_the_body_limit_can_be_set(make_world: Callable[..., World]) -> None:
    mq = make_world(max_message_bytes=10).mq
    mq.create_queue("q")
    mq.send("q", b"x" * 10)
    with pytest.raises(mqlite.MessageTooLarge):
        mq.send("q", b"x" * 11)
    assert counts(mq, "q") == {"active": 1}


def test_one_body_over_the_limit_refuses_the_whole_batch(
    make_world: Callable[..., World],
) -> None:
    mq = make_world(max_message_bytes=10).mq
    mq.create_queue("q")
    with pytest.raises(mqlite.MessageTooLarge):
        mq.send_batch("q", [b"a", b"x" * 11, b"b"])
    assert counts(mq, "q") == {}


def test_a_body_over_the_limit_is_refused_before_the_queue_is_looked_up(
    make_world: Callable[..., World],
) -> None:
    mq = make_world(max_message_bytes=10).mq
    with pytest.raises(mqlite.MessageTooLarge):
        mq.send("nowhere", b"x" * 11)


def test_an_unknown_queue_is_not_found_before_groups_are_checked(mq: MQ) -> None:
    with pytest.raises(mqlite.NotFound):
        mq.send("nowhere", b"a")
    with pytest.raises(mqlite.NotFound):
        mq.send_batch("nowhere", [b"a", b"b"])


def test_an_empty_batch_returns_nothing_but_checks_the_queue(mq: MQ) -> None:
    mq.create_queue("q")
    assert mq.send_batch("q", []) == []
    with pytest.raises(mqlite.NotFound):
        mq.send_batch("nowhere", [])


def test_a_batch_returns_a_sequence_number_for_each_message_in_order(mq: MQ) -> None:
    mq.create_queue("q")
    sent = mq.send_batch("q", [b"a", "b", OutMessage(body=b"c")])
    assert sent == [1, 2, 3]
    received = mq.receive("q", max_messages=3)
    assert (seqs(received), bodies(received)) == (sent, [b"a", b"b", b"c"])


def test_a_batch_takes_any_iterable(mq: MQ) -> None:
    mq.create_queue("q")
    assert mq.send_batch("q", (b"%d" % n for n in range(5))) == [1, 2, 3, 4, 5]


def test_sequence_numbers_come_from_one_counter_for_all_queues(mq: MQ) -> None:
    mq.create_queue("a")
    mq.create_queue("b")
    assert [mq.send(queue, b"") for queue in ("a", "b", "a")] == [1, 2, 3]


def test_a_batch_with_a_missing_group_is_refused_as_a_whole(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    with pytest.raises(mqlite.GroupRequired):
        mq.send_batch("q", [OutMessage(body=b"a", group_id="g"), OutMessage(body=b"b")])
    assert counts(mq, "q") == {}
    assert len(mq.send_batch("q", [OutMessage(body=b"a", group_id="g")] * 2)) == 2


def test_an_ungrouped_message_is_refused_by_a_group_fifo_queue(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    with pytest.raises(mqlite.GroupRequired):
        mq.send("q", b"a")
    assert counts(mq, "q") == {}
    mq.send("q", b"a", group_id="g")
    assert counts(mq, "q") == {"active": 1}


@pytest.mark.parametrize("size", [0, 1, 1023, 1024, 1025, 4096, 65_537, 300_000])
def test_bodies_of_every_size_survive_a_redelivery(mq: MQ, size: int) -> None:
    body = hashlib.shake_256(b"%d" % size).digest(size)
    mq.create_queue("q")
    mq.send("q", body, properties={"digest": hashlib.sha256(body).hexdigest()})
    one(mq, "q").abandon()
    message = one(mq, "q")
    assert message.body == body
    assert message.properties["digest"] == hashlib.sha256(body).hexdigest()


def test_a_message_takes_its_time_from_the_clock_at_the_send(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    first = mq.send("q", b"")
    world.clock.advance(SECOND)
    second = mq.send("q", b"")
    taken = [peeked(mq, "q", seq).enqueued_at_ms for seq in (first, second)]
    assert taken == [world.clock.now() - SECOND, world.clock.now()]
    assert peeked(mq, "q", second).visible_at_ms == world.clock.now()


@pytest.mark.parametrize(
    "name", ["q", "a b", "naïve/日本語🐝", "x" * 255, "é" * 127, "%2F?#&=", "."]
)
def test_a_queue_may_have_any_name_of_1_to_255_bytes(mq: MQ, name: str) -> None:
    mq.create_queue(name)
    mq.send(name, b"a")
    one(mq, name).complete()
    assert mq.stats(name).queue == name
    assert [entry.name for entry in mq.list_queues()] == [name]


def test_names_differ_by_case_and_by_composition(mq: MQ) -> None:
    names = sorted(["q", "Q", "q ", "\u00e9", "e\u0301"], key=str.encode)
    for name in names:
        mq.create_queue(name)
    assert [entry.name for entry in mq.list_queues()] == names


class Shop(str, Enum):  # noqa: UP042 - as older programs have them; these are formatted by name
    BERLIN = "b"
    KIEL = "k"


class Rank(IntEnum):
    LOW = 1
    HIGH = 2


def test_values_may_be_members_of_enumerations(mq: MQ) -> None:
    mq.create_queue("q")
    shops, ranks = [*Shop] * 2, [Rank.HIGH, Rank.HIGH, Rank.LOW, Rank.LOW]
    mq.send("q", "x", group_id=Shop.KIEL, priority=Rank.LOW)
    mq.send_batch(
        "q",
        [
            OutMessage(body=b"x", subject=shop, priority=rank)
            for shop, rank in zip(shops, ranks, strict=True)
        ],
    )
    first, *others = mq.peek("q")
    assert (first.group_id, first.priority) == ("k", 1)
    assert [(each.subject, each.priority) for each in others] == [
        ("b", 2),
        ("k", 2),
        ("b", 1),
        ("k", 1),
    ]


def test_text_as_the_body_of_a_struct_is_not_taken_for_base64(mq: MQ) -> None:
    mq.subscribe("t", "q")
    mq.send_batch("q", [OutMessage(body="abcd")])
    mq.publish_batch("t", [mqlite.Publication(body="abcd")])
    job = mqlite.job("q")
    job.message.body = "abcd"
    mq.enqueue_batch([job])
    assert bodies(mq.receive("q", max_messages=3)) == [b"abcd"] * 3


def test_a_message_keeps_the_properties_that_it_was_made_with(mq: MQ) -> None:
    mq.create_queue("q")
    reused, made = {}, []
    for reused["n"] in "12":
        made.append(mqlite.message(properties=reused))
    mq.send_batch("q", made)
    assert [each.properties["n"] for each in mq.peek("q")] == ["1", "2"]


@pytest.mark.without("processes", "the test cannot pass its own classes to another process")
def test_subclasses_of_text_and_numbers_count_as_these(mq: MQ) -> None:
    """As Django's SafeString and numpy's float64."""

    class Text(str):
        pass

    class Whole(int):
        pass

    class Real(float):
        real = property(lambda self: self)

        def __repr__(self) -> str:
            return "Real()"

    q = Text("q")
    mq.create_queue(q)
    mq.send(q, json=[q, Real(2)], subject=q, properties={q: q}, priority=Whole(1), ttl=Real(1.5))
    got = one(mq, q)
    assert (got.json(), got.subject, got.properties) == (["q", 2], "q", {"q": "q"})
    got.reject(q)
    mq.create_schedule(q, queue=q, cron="0 0 * * *", subject=q, priority=Whole(1))


def test_a_name_that_cannot_travel_is_refused_by_its_field(mq: MQ) -> None:
    with pytest.raises(mqlite.InvalidArgument, match="queue must be text, got object"):
        mq.stats(object())


def test_a_delay_of_nothing_sends_now(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send("q", b"a", delay=0)
    mq.send_batch("q", [b"b"], delay="0s")
    assert bodies(mq.receive("q", max_messages=3)) == [b"a", b"b"]


@pytest.mark.parametrize("skew_ms", [-3_600_000, 200, 3_600_000])
def test_a_delay_counts_on_the_clock_of_the_broker(skew_ms: int) -> None:
    theirs = mqlite.ManualClock()
    ours = mqlite.ManualClock(theirs.now() - skew_ms)
    with (
        mqlite.open(":memory:", clock=theirs) as mq,
        mq.serving(tokens="off") as url,
        mqlite.connect(url, clock=ours) as client,
    ):
        mq.create_queue("q")
        mq.subscribe("topic", "filtered", expr="subject == ''")
        for target, queue in ("q", "q"), ("topic", "filtered"):
            client.send(target, delay="100ms")
            client.send(target, at="1m")
            client.send_batch(target, ["a", "b"], delay="10m")
            delays = [each.visible_at_ms - theirs.now() for each in mq.peek(queue)]
            assert delays == [100, 60_000, 600_000, 600_000]


def test_a_delay_that_ends_on_the_way_to_the_queue_is_not_refused() -> None:
    class Hurried(mqlite.ManualClock):
        def now(self) -> int:
            self._now += 10
            return self._now

    with mqlite.open(":memory:", clock=Hurried()) as mq:
        mq.create_queue("q")
        mq.send("q", b"a", delay="5ms")
        mq.maintain()
        assert bodies(mq.receive("q", max_messages=2)) == [b"a"]
