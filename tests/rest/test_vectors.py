"""Values that BlockQueue computes, to the last digit."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest

import mqlite
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded

from .support import Rest, subscriber_path

TOPIC_ID = "642f4e08-2acb-47ee-855a-e90c3cba62e8"
KEYED_ID = "4fbbc2e5-8549-533f-b028-537c04786ebc"
OTHER_ID = "00000000-0000-7000-8000-000000000001"
CURSOR = "eyJzb3J0Ijoib3JkZXJzIiwiaWQiOiI2NDJmNGUwOC0yYWNiLTQ3ZWUtODU1YS1lOTBjM2NiYTYyZTgifQ"
DELAYS_NS = {
    KEYED_ID: {
        1: 1112711200,
        2: 1848382400,
        3: 4542686400,
        5: 18538112000,
        12: 1897163980800,
        13: 3600000000000,
        20: 2983500000000,
    },
    OTHER_ID: {
        1: 802736000,
        2: 2074353599,
        3: 3302785600,
        5: 13578508800,
        12: 1868886835200,
        13: 3600000000000,
        20: 3600000000000,
    },
}


@pytest.fixture
def mq(tmp_path: Path, clock: ManualClock) -> Iterator[Embedded]:
    """With a topic that has the id of the vectors."""
    path = tmp_path / "mq.db"
    with mqlite.open(path, clock=clock) as queue, serving(queue, tokens="off") as url:
        Rest(url).create("orders", "w", max_attempts=100)
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("UPDATE mqlite_topics SET uuid = ?", (TOPIC_ID,))
    with mqlite.open(path, clock=clock) as queue:
        yield queue


def milliseconds(time: str) -> int:
    return round(datetime.fromisoformat(time).timestamp() * 1000)


def test_the_id_of_a_message_with_a_key(rest: Rest) -> None:
    assert rest.publish("orders", idempotency_key="k1") == KEYED_ID


def test_a_cursor_matches_that_of_blockqueue(rest: Rest) -> None:
    rest.create("returns", "w")
    assert rest.get("/topics?limit=1")["next_cursor"] == CURSOR
    [rest_of_them] = rest.get(f"/topics?cursor={CURSOR}")["topics"]
    assert rest_of_them["name"] == "returns"


@pytest.mark.parametrize("message_id", DELAYS_NS)
def test_the_delays_of_retries(
    rest: Rest, mq: Embedded, clock: ManualClock, message_id: str
) -> None:
    if message_id == KEYED_ID:
        rest.publish("orders", idempotency_key="k1")
    else:
        mq.send("orders", b"", message_id=message_id)
    delays: dict[int, int] = {}
    for failure in range(1, max(DELAYS_NS[message_id]) + 1):
        delays[failure] = fail(rest, mq, clock)
    assert {n: delays[n] for n in DELAYS_NS[message_id]} == {
        n: delay // 1_000_000 for n, delay in DELAYS_NS[message_id].items()
    }


def test_no_delay_is_longer_than_the_longest(rest: Rest, mq: Embedded, clock: ManualClock) -> None:
    policy = {"initial_delay": "200ms", "max_delay": "200ms"}
    rest.post("/topics/orders/subscribers", [{"name": "x", "option": {"retry_policy": policy}}])
    mq.send("orders", b"", message_id=OTHER_ID)
    assert [fail(rest, mq, clock, "x") for _ in range(2)] == [160, 200]


def fail(rest: Rest, mq: Embedded, clock: ManualClock, subscriber: str = "w") -> int:
    """Claim and fail the only message; answers for how long it is held back, and waits for it."""
    path = subscriber_path("orders", subscriber)
    [delivery] = rest.claim("orders", subscriber)
    assert rest.settle(path, delivery, "nack").status == 200
    [listed] = rest.get(f"{path}/messages")["messages"]
    delay = milliseconds(listed["visible_at"]) - clock.now()
    clock.advance(delay)
    mq.maintain()
    return delay


def test_extensions_of_a_lease_add_up(rest: Rest, clock: ManualClock) -> None:
    rest.publish("orders")
    [delivery] = rest.claim("orders", "w", "lease=1m")
    path = subscriber_path("orders", "w")
    ends = [
        milliseconds(
            rest.settle(path, delivery, "lease", extension="1m").json["data"]["lease_expires_at"]
        )
        for _ in range(5)
    ]
    assert ends[-1] == clock.now() + 6 * 60_000
