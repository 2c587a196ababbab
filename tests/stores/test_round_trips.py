"""With any pair of options, the round trips grow with neither the batch nor the subscriptions."""

from contextlib import ExitStack
from itertools import combinations, count
from types import SimpleNamespace

import psycopg
import pytest

import mqlite
from mqlite.engine.admin import topics
from mqlite.requests.receiving import Receive
from mqlite.stores.postgres import store
from mqlite.types.queues import QueueConfig
from support import libsql, postgres

pytestmark = pytest.mark.slow
MESSAGE_OPTIONS = {
    "groups": lambda n: {"group_id": f"g{n}"},
    "one group": lambda n: {"group_id": "g"},
    "key": lambda n: {"idempotency_key": f"k{n}"},
    "delay": lambda n: {"delay": (n % 100 + 1) / 1000},
    "priority": lambda n: {"priority": n % 3},
    "large": lambda n: {"body": f"{n:2000}"},
    "properties": lambda n: {"properties": {"tenant": str(n)}},
}
QUEUE_OPTIONS = {
    "dedup": {"dedup_window": "1h"},
    "strict": {"ordering_mode": "strict_fifo"},
    "group_fifo": {"ordering_mode": "group_fifo"},
    "blocking": {"block_on_dead_letter": True},
    "retained": {"retain_completed": "1h"},
    "ttl": {"default_ttl": "1h"},
    "due_time": {"claim_order": "due_time"},
}
OPTIONS = [*MESSAGE_OPTIONS, *QUEUE_OPTIONS, "filter", "history"]
numbers = count()


def is_exception(call, options):
    """Deleting a group's head makes its next message ready, which then precedes those of other
    groups. So receive-and-delete stops after each message that has a successor."""
    return call == "receive and delete" and not {
        "groups",
        "group_fifo",
        "one group",
        "strict",
    }.isdisjoint(options)


@pytest.fixture(params=["postgres", "sqld"])
def site(request, tmp_path, monkeypatch):
    with ExitStack() as stack:
        connection = schema = None
        if request.param == "postgres":
            url, trips, wait = postgres.fresh_schema(), [], psycopg.Connection.wait
            monkeypatch.setattr(store, "REPLAN_S", float("inf"))
            monkeypatch.setattr(
                psycopg.Connection, "wait", lambda *a, **k: trips.append(1) or wait(*a, **k)
            )
            server, _, schema = url.rpartition("schema=")
            connection = stack.enter_context(psycopg.connect(server.rstrip("&?")))
        else:
            server = stack.enter_context(libsql.sqlite_server(tmp_path / "remote.db"))
            url, trips = server.url, server.asked

        def count_trips(call, *arguments, **options):
            before = len(trips)
            site.result = call(*arguments, **options)
            return len(trips) - before

        def announce(topic, messages):
            with connection.transaction():
                mqlite.outbox(connection, schema=schema).publish_batch(topic, messages)

        mq = stack.enter_context(mqlite.open(url, clock=mqlite.ManualClock()))
        site = SimpleNamespace(mq=mq, trips=count_trips, announce=connection and announce)
        yield site


def measure(site, options, size, subscriptions):
    mq, trips, topic = site.mq, site.trips, f"t{next(numbers)}"
    mq.create_topic(topic, retain="1d" if "history" in options else None)
    settings = {k: v for name in options for k, v in QUEUE_OPTIONS.get(name, {}).items()}
    for queue in [f"{topic}-{number}" for number in range(subscriptions)]:
        mq.subscribe(topic, queue, expr='subject == "odd"' if "filter" in options else "")
        if settings:
            mq.update_queue(queue, **settings)

    def batch(build=mqlite.publication):
        for _, n in zip(range(size), numbers, strict=False):
            fields = {"body": str(n), "subject": "odd" if n % 2 else "even"}
            for name in ["groups"] * ("group_fifo" in options) + [*options]:
                fields |= MESSAGE_OPTIONS.get(name, lambda _: {})(n)
            if build is mqlite.message:
                fields["message_id"] = fields.pop("idempotency_key", "")
                fields.pop("delay", None)
            yield build(**fields)

    events = [*batch()]
    found = {
        "first publish": trips(mq.publish_batch, topic, [*batch()]),
        "publish": trips(mq.publish_batch, topic, events),
        "publish again": trips(mq.publish_batch, topic, events),
        "send to a topic": trips(mq.send_batch, topic, [*batch(mqlite.message)]),
        "send": trips(mq.send_batch, queue, [*batch(mqlite.message)]),
    }
    if "delay" in options:
        mq.clock.advance(1000)
        mq.maintain()
    mq.complete_batch(queue, mq.receive(queue))
    found["receive"] = trips(mq.receive, queue, max_messages=size)
    messages = site.result
    found["renew"] = trips(mq.renew_batch, queue, messages)
    found["release"] = trips(mq.release_batch, queue, messages)
    found["followers"] = trips(
        mq._receive, Receive(queue=queue, max_messages=size, max_per_group=size)
    )
    found["complete"] = trips(mq.complete_batch, queue, site.result)
    assert [each.ok for each in site.result] == [True] * size
    found["receive and delete"] = trips(
        mq.receive, f"{topic}-0", max_messages=size, mode="receive_and_delete"
    )
    if site.announce:
        found["outbox"] = trips(site.announce, topic, [*batch()])
    for call in mq.pause_topic, mq.resume_topic:
        found[call.__name__] = trips(call, topic)
    found["delete_topic"] = trips(lambda: mq.delete_topic(topic, discard_messages=True))
    return found


def test_no_pair_of_options_adds_round_trips_for_each_message_or_subscription(site):
    growing = {}
    for options in combinations(OPTIONS, 2):
        small, large = measure(site, options, 4, 2), measure(site, options, 16, 4)
        growing |= {
            (call, *options): (small[call], large[call])
            for call in small
            if large[call] > small[call] and not is_exception(call, options)
        }
    assert not [*growing.items()]


def test_the_event_system_of_the_guide(site):
    # The first use of an outbox also checks the schema.
    _, found = (measure(site, ("one group", "key", "history"), 10, 3) for _ in range(2))
    limits = (
        {"publish": 4, "complete": 1, "outbox": 12}
        if site.announce
        else {"publish": 3, "complete": 6}
    )
    assert {call: found[call] for call in limits} == limits


def test_the_subscribers_of_v1_are_created_and_listed_together(site):
    def measure_v1(topic, size):
        create = topics.create_with_subscribers(
            topic, {f"s{n}": QueueConfig() for n in range(size)}
        )
        return [
            site.trips(site.mq.core.store.run, each)
            for each in (create, topics.list_subscriptions_of(topic, "", 100))
        ]

    measure_v1("first", 1)
    assert measure_v1("narrow", 2) == measure_v1("wide", 60)
    assert len(site.result) == 60
