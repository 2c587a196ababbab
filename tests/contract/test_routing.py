"""An accepted message reaches every subscription that matches it, however it was sent."""

from __future__ import annotations

import asyncio
import itertools
import random
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import mqlite
from contract.looks import bodies
from contract.ways import World, together
from mqlite.embedded import publish_buffer
from mqlite.engine import filters, sizes
from mqlite.engine.messages import routing
from mqlite.expr import message_filter
from mqlite.queue import MQ
from support.patience import PATIENCE_S, eventually

COSTLY = "all(1..int(body_text), # > 0)"
"""Matches every message, and costs as many units as its body says."""


@pytest.fixture
def small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mqlite.expr.WORK_BUDGET", 1000)
    monkeypatch.setattr(routing, "_CHEAP_WORK_UNITS", 10)


@pytest.fixture
def small_calls(small_budgets: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routing, "_MAX_CALL_WORK", 2000)


def take(mq: MQ, queue: str) -> list[int]:
    messages = mq.receive(queue, max_messages=256)
    mq.complete_batch(queue, messages)
    return sorted(map(int, bodies(messages)))


def flush(world: World) -> None:
    eventually(lambda: not world.core.publish_buffer.pending_messages)


def drops(mq: MQ) -> list[str]:
    return [each for each in mq.status().warnings if "accepted messages" in each]


@contextmanager
def held_buffer(world: World, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keeps the buffer in its pause between two batches until the block ends."""
    paused, resumed = threading.Event(), threading.Event()

    def pause(_: float) -> None:
        paused.set()
        resumed.wait()

    monkeypatch.setattr(publish_buffer, "time", SimpleNamespace(sleep=pause))
    world.mq.subscribe("other", "of-other")
    world.mq.publish("other", b"", wait=False)
    try:
        assert paused.wait(PATIENCE_S)
        yield
    finally:
        resumed.set()
    flush(world)


@pytest.mark.usefixtures("small_budgets")
@pytest.mark.costly
def test_single_batched_merged_and_buffered_messages_are_routed_alike(world: World, mq: MQ) -> None:
    numbers = random.Random(60).sample(range(300, 900), 12)
    texts = [str(each) for each in numbers]
    mq.subscribe("t", "a-runaway", expr="all(1..5000, # > 0)")
    mq.subscribe("t", "b-broken", expr="body_json.a.b == 1")
    for rest in range(3):
        mq.subscribe("t", f"s{rest}", expr=f"{COSTLY} && int(body_text) % 3 == {rest}")
    expected = [sorted(each for each in numbers if each % 3 == rest) for rest in range(3)]
    for send in (
        lambda: [mq.send("t", each) for each in texts],
        lambda: mq.send_batch("t", texts),
        lambda: together(len(texts), lambda index: mq.send("t", texts[index])),
        lambda: mq.publish_batch("t", texts),
        lambda: [mq.publish("t", each, wait=False) for each in texts],
        lambda: mq.publish_batch("t", texts, wait=False),
    ):
        send()
        flush(world)
        assert [take(mq, f"s{rest}") for rest in range(3)] == expected
    assert take(mq, "a-runaway") == take(mq, "b-broken") == []


@pytest.mark.usefixtures("small_calls")
def test_only_healthy_filters_get_a_call_refused(world: World, mq: MQ) -> None:
    mq.subscribe("t", "costly", expr=COSTLY)
    mq.subscribe("t", "plain")
    with pytest.raises(mqlite.MessageTooLarge, match=r"filters of topic 't'.*split the batch"):
        mq.send_batch("t", ["900"] * 3)
    with pytest.raises(mqlite.MessageTooLarge):
        mq.publish_batch("t", ["900"] * 3, wait=False)
    assert take(mq, "plain") == []
    mq.send_batch("t", ["5000"] * 9 + ["7"])
    assert (take(mq, "costly"), len(take(mq, "plain"))) == ([7], 10)
    assert sum(each.count for each in mq.observe().filters) == 9


def test_filters_see_the_id_of_a_published_message(world: World, mq: MQ) -> None:
    mq.subscribe("t", "s", expr="len(message_id) == 36")
    mq.publish("t", "1")
    mq.publish("t", "2", idempotency_key="k", wait=False)
    mq.create_schedule("daily", queue="t", cron="0 0 * * *")
    mq.run_schedule("daily", queue="t")
    eventually(lambda: mq.stats("s").total == 3)


def test_a_missing_group_is_refused_before_the_acknowledgement(world: World, mq: MQ) -> None:
    mq.subscribe("t", "plain")
    mq.subscribe("t", "fifo", expr='body_text != "2"')
    mq.publish("t", "1")
    mq.create_queue("fifo", kind="subscription", ordering_mode="group_fifo")
    with pytest.raises(mqlite.GroupRequired, match="'fifo'"):
        mq.publish_batch("t", ["2", "9"], wait=False)
    mq.publish("t", "2", wait=False)
    mq.create_queue("fifo", kind="subscription", ordering_mode="standard")
    mq.publish("t", "3", wait=False)
    eventually(lambda: mq.stats("plain").total == 3)
    assert (take(mq, "plain"), take(mq, "fifo"), drops(mq)) == ([1, 2, 3], [1, 3], [])


@pytest.mark.parametrize("way", ["postgres", pytest.param("libsql", marks=pytest.mark.libsql)])
def test_an_outdated_cache_causes_no_refusal(world: World, mq: MQ) -> None:
    mq.subscribe("t", "s")
    mq.create_queue("s", kind="subscription", ordering_mode="group_fifo")
    mq.publish("t", "1", group_id="g")
    with mqlite.open(world.database, clock=world.clock) as other:
        other.create_queue("s", kind="subscription", ordering_mode="standard")
    mq.publish("t", "2", wait=False)
    flush(world)
    assert take(mq, "s") == [1, 2]


@pytest.mark.usefixtures("small_calls")
def test_a_changed_topic_delivers_what_it_can_and_status_reports_the_rest(
    world: World, mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizes, "MAX_FAN_OUT", 10)
    mq.subscribe("t", "plain")
    mq.subscribe("gone", "of-gone")
    with held_buffer(world, monkeypatch):
        mq.publish_batch("t", ["900"] * 6, wait=False)
        mq.publish("gone", "1", wait=False)
        mq.publish("t", "5", group_id="g", wait=False)
        mq.delete_topic("gone", discard_messages=True)
        mq.subscribe("t", "costly", expr=COSTLY)
        mq.subscribe("t", "fifo")
        mq.create_queue("fifo", kind="subscription", ordering_mode="group_fifo")
    mq = world.reopen()
    assert take(mq, "plain") == take(mq, "costly") == [5] + [900] * 6
    assert take(mq, "fifo") == [5]
    missed, gone = drops(mq)
    assert missed.startswith("6 accepted messages of topic 't' were dropped")
    assert missed.endswith("subscription 'fifo' requires a group_id")
    assert gone.endswith("topic 'gone' does not exist")
    world.later(24 * 3600 * 1000)
    assert drops(mq) == []


@pytest.mark.parametrize("way", ["sync"])
class TestOnAFile:
    @pytest.mark.usefixtures("small_calls")
    def test_a_client_splits_what_it_has_merged(self, world: World, mq: MQ) -> None:
        async def send(url: str) -> None:
            async with await mqlite.connect_async(url) as client:
                await asyncio.gather(*(client.send("t", "900") for _ in range(9)))

        mq.subscribe("t", "s", expr=COSTLY)
        with world.handle.serving(tokens="off") as url:
            asyncio.run(send(url))
        assert take(mq, "s") == [900] * 9

    def test_v1_refuses_a_missing_group_and_drops_have_a_metric(
        self, world: World, mq: MQ, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        mq.subscribe("t", "s")
        with held_buffer(world, monkeypatch):
            mq.publish("t", "1", wait=False)
            mq.create_queue("s", kind="subscription", ordering_mode="group_fifo")
        with world.handle.serving(tokens="off", metrics="anonymous") as url:
            with pytest.raises(HTTPError, match="400") as refused:
                urlopen(f"{url}/v1/topics/t/messages", b'{"message": "2"}')
            with refused.value, urlopen(f"{url}/metrics") as response:
                assert b"requires a group_id" in refused.value.read()
                metrics = response.read().decode()
        value = metrics.partition("\nmqlite_publish_last_drop_timestamp_seconds ")[2].split()[0]
        assert float(value) == world.clock.now() / 1000

    def test_a_slow_processor_changes_no_match(
        self, mq: MQ, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("mqlite.expr.budget.thread_time", itertools.count(step=0.1).__next__)
        mq.subscribe("t", "s", expr=COSTLY)
        assert all(mq.send_batch("t", ["900"] * 50))

    def test_a_call_that_takes_too_long_is_refused(
        self, mq: MQ, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        clock = SimpleNamespace(now=0)
        matches = message_filter.Filter.matches

        def take_a_second(*args: Any) -> bool:
            clock.now += 1
            return matches(*args)

        monkeypatch.setattr(routing, "monotonic", lambda: clock.now)
        monkeypatch.setattr(routing, "thread_time", lambda: clock.now)
        monkeypatch.setattr(message_filter.Filter, "matches", take_a_second)
        mq.subscribe("t", "s", expr=COSTLY)
        with pytest.raises(mqlite.MessageTooLarge, match="20 seconds"):
            mq.send_batch("t", ["1"] * 100)
        mq.subscribe("t", "s", expr="len(1..int(body_text)) > 0")
        assert mq.send_batch("t", ["2000000"] * 100) == [0] * 100

    def test_no_filter_pays_for_decoding_the_body(
        self, mq: MQ, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("mqlite.expr.WORK_BUDGET", 50_000)
        for name in "ab":
            mq.subscribe("t", name, expr="all(1..int(body_json.n), # > 0)")
        mq.send("t", '{"n": 49900, "deep": ' + "[" * 2000 + "]" * 2000 + "}")
        assert mq.stats("a").total == mq.stats("b").total == 1

    def test_an_outbox_compiles_each_filter_of_a_topic_once(
        self, world: World, mq: MQ, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        mq.subscribe("t", "s", expr=COSTLY)
        mq.send("t", "1")
        filters._compile_cached.cache_clear()  # A large topic overruns this cache.
        monkeypatch.delattr(message_filter, "compile_filter")
        with closing(sqlite3.connect(world.path)) as connection, connection:
            assert mqlite.outbox(connection).send("t", "2")

    def test_the_buffer_accepts_nothing_while_the_disk_is_full(
        self, world: World, mq: MQ, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        run = world.core.store.run

        def refuse_publishes(operation: Any, **options: Any) -> Any:
            if operation.name == "publish":
                raise mqlite.Unavailable("the disk is full", reason="disk_full")
            return run(operation, **options)

        mq.subscribe("t", "s")
        with monkeypatch.context() as patch:
            patch.setattr(world.core.store, "run", refuse_publishes)
            mq.publish("t", "1", wait=False)
            eventually(lambda: drops(mq))
            with pytest.raises(mqlite.Unavailable, match="the disk is full"):
                mq.publish("t", "2", wait=False)
        eventually(lambda: not drops(mq))
        mq.publish("t", "3", wait=False)
        flush(world)
        assert take(mq, "s") == [1, 3]


def test_a_large_batch_lets_other_senders_of_its_topic_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routing, "_SLICE_SECONDS", 0)

    async def send() -> None:
        async with await mqlite.open_async(tmp_path / "mq.db") as mq:
            await mq.subscribe("t", "s", expr=COSTLY)
            await mq.send("t", "1")
            batch = asyncio.create_task(mq.send_batch("t", ["3000"] * 3000))
            await asyncio.sleep(0)
            await mq.send("t", "3000")
            assert batch.cancel()
            assert (await mq.stats("s")).total == 2

    asyncio.run(send())
