"""A peek with `body_bytes` agrees with a whole one, and reads only what it returns."""

from __future__ import annotations

import random
import tracemalloc

import pytest
from msgspec.structs import replace

import mqlite
from contract.ways import World
from mqlite import OutMessage
from mqlite.engine import sizes
from mqlite.engine.messages.views import browse
from mqlite.queue import MQ
from mqlite.requests.receiving import Peek
from mqlite.serialization.secret_values import mark_secret
from support import seeds

pytestmark = pytest.mark.costly

TARGETS = ("q", "events", "eu", "us")
SEARCHES = (
    {},
    {"state": "dead_lettered"},
    {"states": ["active", "locked"]},
    {"subject": "odd"},
    {"group_id": "g1"},
    {"message_id": "m3"},
    {"properties": {"tenant": "1"}},
    {"error": "no good"},
    {"expr": " "},
    {"expr": "body_size > 1000"},
    {"expr": 'body_text endsWith "end"'},
)


def random_body(rng: random.Random) -> bytes:
    """Returns a body that may be empty, binary, or a task's arguments with a secret anywhere."""
    start = rng.choice([b"", b"\0", b'{"args":[', b'{"kwargs":{', b'{"kwargs2":', b' {"args":'])
    middle = rng.choice([b"x", "é日".encode(), rng.randbytes(3)]) * rng.choice([0, 1, 200, 3000])
    return start + middle + rng.choice([b"", b"end", b"\t\r", mark_secret(b'"secret"')])


def fill(mq: MQ, rng: random.Random) -> None:
    """Fills a queue, and a topic whose history and two subscriptions share their payloads."""
    mq.create_queue("q")
    mq.create_topic("events", retain="1h")
    for name in ("eu", "us"):
        mq.subscribe("events", name)
    bodies = [b"", b'{"args":[' + b"x" * 5000 + mark_secret(b"1")]
    bodies += [random_body(rng) for _ in range(30)]
    messages = [
        OutMessage(
            body=body,
            message_id=f"m{number}",
            group_id=f"g{number % 20}",
            subject="odd" if number % 2 else "",
            properties={"tenant": str(number % 3)},
        )
        for number, body in enumerate(bodies)
    ]
    for name in ("q", "events"):
        mq.send_batch(name, messages)
    for name in ("q", "eu"):
        for message in mq.receive(name, max_messages=12)[:8]:
            message.reject(reason="no good")
    mq.enqueue("q", random_body(rng), keep_arguments=False)


@pytest.mark.parametrize("max_page_bytes", [20_000, sizes.MAX_RESPONSE_BYTES])
def test_a_truncated_peek_agrees_with_a_whole_one(
    mq: MQ, monkeypatch: pytest.MonkeyPatch, max_page_bytes: int
) -> None:
    for module in (sizes, browse):
        monkeypatch.setattr(module, "MAX_RESPONSE_BYTES", max_page_bytes)
    rng = random.Random(seeds.choose("MQLITE_PEEK_SEED"))
    fill(mq, rng)
    with_hidden_secret = set()
    for target in TARGETS:
        for search in (*SEARCHES, {"explain": True, "from_seq": 0, "newest_first": False}):
            options = {
                "max": rng.choice([3, 100]),
                "explain": rng.random() < 0.7,
                "from_seq": rng.choice([0, 0, 20, 60]),
                "newest_first": rng.random() < 0.5,
            }
            request = Peek(queue=target, **options | search)
            whole = mq.do(request)
            for size in (1, rng.randrange(2, 20), rng.randrange(20, 9000), 2**31, 2**62):
                cut = mq.do(replace(request, body_bytes=size))
                assert cut == [replace(m, body=m.body[:size], body_size=len(m.body)) for m in whole]
                assert (cut.next_from_seq, cut.examined) == (whole.next_from_seq, whole.examined)
                if any(m.sensitive and len(m.body) == 1 < m.body_size for m in cut):
                    with_hidden_secret.add(target)
    assert with_hidden_secret == {*TARGETS}


@pytest.mark.parametrize("way", ["sync", "http", "postgres", "libsql"])
def test_a_truncated_peek_keeps_no_whole_body_in_memory(mq: MQ) -> None:
    mq.create_queue("q")
    mq.create_topic("events", retain="1h")
    for name in ("eu", "us"):
        mq.subscribe("events", name)
    body = b'{"args":[' + b"x" * 900_000 + mark_secret(b"1")
    for name in ("q", "events"):
        for _ in range(3):
            mq.send(name, body, subject="large")
    mq.receive("q")[0].reject()
    peeks = [(name, {"subject": subject}) for name in TARGETS for subject in ("", "large")]
    for name, search in [*peeks, ("q", {"state": "dead_lettered"})]:
        mq.peek(name, body_bytes=300, **search)  # The first call imports modules.
        tracemalloc.start()
        try:
            found = mq.peek(name, body_bytes=300, **search)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert {(m.body, m.body_size, m.sensitive) for m in found} == {
            (body[:300], len(body), True)
        }
        assert peak_bytes < len(body), (name, search)


@pytest.mark.parametrize("way", ["sync", "postgres"])
def test_a_transaction_lists_only_whole_messages(world: World) -> None:
    world.mq.create_queue("q")
    with world.mq.transaction() as transaction:
        transaction.send("q", b"x" * 5000)
        [message] = transaction.do(Peek(queue="q"))
        assert (len(message.body), message.body_size) == (5000, 0)
        with pytest.raises(mqlite.InvalidArgument, match="whole messages"):
            transaction.do(Peek(queue="q", body_bytes=1))
