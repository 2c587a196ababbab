"""Many loops on one handle: what they share, and what one must never do to another."""

import asyncio
import gc
import json
import logging
import random
import sqlite3
import threading
import tracemalloc
from contextlib import aclosing, closing
from itertools import count

import pytest

import mqlite
from mqlite import testing
from mqlite.api import following
from mqlite.client.error_responses import error_from_response
from mqlite.engine.effects import NEW_BROADCAST
from mqlite.requests.broadcasts import ReadBroadcasts
from mqlite.transport.http import Response
from support import insight
from support.patience import PATIENCE_S, eventually, start


class Handle(mqlite.AsyncMQ):
    """Counts the reads of an async handle, and can make them fail."""

    def __init__(self, mq):
        self.inner, self.reads, self.error = mqlite.AsyncEmbedded(mq.opened), [], None
        self.running = 0

    clock = property(lambda self: self.inner.clock)

    def blocking(self):
        raise NotImplementedError

    async def close(self):
        raise NotImplementedError

    async def do(self, request, /):
        if isinstance(request, ReadBroadcasts):
            self.reads.append(request)
        self.running += 1
        try:
            result = await self.inner.do(request)
        finally:
            self.running -= 1
        if self.error:
            raise self.error
        return result

    async def until_idle(self):
        """Waits until every request has ended or sleeps, and the loops have done their work."""
        quiet_rounds = 0
        async with asyncio.timeout(PATIENCE_S):
            while quiet_rounds < 20:
                await asyncio.sleep(0.0002 if self.running > self.sleeping() else 0)
                quiet_rounds = 0 if self.running > self.sleeping() else quiet_rounds + 1

    def sleeping(self):
        watchers = self.inner.core.store.waiters._watchers.get(NEW_BROADCAST.channel, ())
        events = {wait._event for wait in self.clock._waits}
        return sum(each.event in events and not each.woken for each in watchers)

    async def later(self, ms):
        self.clock.advance(ms)
        await self.until_idle()


@pytest.fixture
def mq(tmp_path):
    with mqlite.open(tmp_path / "mq.db", clock=mqlite.ManualClock()) as mq:
        yield mq


@pytest.fixture
def run(mq, monkeypatch):
    """Runs a coroutine function with a `Handle`, and then cancels the loops that it has started."""
    monkeypatch.setattr(following, "_READ_INTERVAL_S", 0)  # `until_idle` cannot see that pause.
    return lambda story: asyncio.run(asyncio.wait_for(story(Handle(mq)), PATIENCE_S))


_tasks = set()


def collect(handle, *channels, **options):
    """Starts a loop, and returns the growing list of its values and of its other items' kinds."""
    found = []

    async def loop():
        async for item in handle.follow(*channels, **options):
            found.append(item.value if item.kind == "value" else item.kind)

    _tasks.add(task := asyncio.create_task(loop()))
    task.add_done_callback(_tasks.discard)
    return found


def error_of_404(body):
    return error_from_response("ReadBroadcasts", Response(404, {}, json.dumps(body).encode()))


OUTAGE = mqlite.Unavailable("the database is down", reason="storage", retry_after=1)


@pytest.mark.costly
@pytest.mark.parametrize("heartbeat", [None, "15s"])
def test_a_thousand_idle_loops_make_no_more_requests_than_one(run, heartbeat):
    async def count_reads(handle, loop_count):
        loops = []
        for number in range(loop_count):
            loops.append(collect(handle, f"user:{number}", heartbeat=heartbeat))
            if number % 100 == 0:  # The heartbeats fall due at different times.
                await handle.later(1300)
        await handle.until_idle()
        handle.reads.clear()
        for _ in range(60):
            await handle.later(1000)
        beats = {found.count("heartbeat") for found in loops}
        assert beats <= ({3, 4} if heartbeat else {0})
        return len(handle.reads)

    one = run(lambda handle: count_reads(handle, 1))
    assert run(lambda handle: count_reads(handle, 1000)) <= one == (60 if heartbeat else 3)


def test_one_request_serves_all_loops_and_each_gets_its_own_copy(mq, run):
    async def story(handle):
        loops = [collect(handle, "all", f"user:{number}") for number in range(50)]
        await handle.until_idle()
        handle.reads.clear()
        for channel in ("user:7", "all"):
            mq.broadcast(channel, [channel])
            await handle.until_idle()
        assert loops[7] == ["reset", ["user:7"], ["all"]]
        assert loops[:7] + loops[8:] == [["reset", ["all"]]] * 49
        assert loops[0][1] is not loops[1][1]
        assert len(handle.reads) == 2

    run(story)


def test_a_heartbeat_is_at_most_a_second_late_with_a_position_past_other_channels(mq, run):
    async def story(handle):
        collect(handle, "other")
        items = handle.follow("a", heartbeat="15s")
        await anext(items)
        waiting = asyncio.create_task(anext(items))
        await handle.until_idle()
        mq.broadcast("other")
        await handle.later(14_999)
        assert not waiting.done()
        await handle.later(1000)
        assert waiting.result().kind == "heartbeat"
        assert waiting.result().position == next(mq.follow("a")).position

    run(story)


def test_a_heartbeat_does_not_hide_a_value_whose_notification_was_lost(mq, run, monkeypatch):
    async def story(handle):
        loops = [collect(handle, "other"), collect(handle, "a", heartbeat=2)]
        await handle.until_idle()
        await handle.later(1999)
        monkeypatch.setattr(mq.core.store.waiters, "wake_channel", lambda _: None)
        mq.broadcast("a", "silent")
        await handle.later(1)
        await handle.later(1000)
        assert loops[1] == ["reset", "silent"]

    run(story)


@pytest.mark.parametrize(
    "error", [OUTAGE, mqlite.OutcomeUnknown(str(OUTAGE))], ids=["down", "frozen"]
)
def test_an_outage_gives_no_heartbeat_no_reset_and_one_warning(mq, run, caplog, error):
    async def story(handle):
        loops = [collect(handle, "a", heartbeat=2) for _ in range(20)]
        await handle.until_idle()
        handle.error = error
        handle.reads.clear()
        mq.broadcast("a", "during")
        for _ in range(30):
            await handle.later(1000)
        assert loops == [["reset"]] * 20
        assert len(handle.reads) <= 31
        latecomer = collect(handle, "a")
        await handle.until_idle()
        handle.error = None
        await handle.later(2000)
        assert (loops, latecomer) == ([["reset", "during"]] * 20, ["reset"])

    run(story)
    assert [(each.levelno, each.getMessage()) for each in caplog.records] == [
        (logging.WARNING, "cannot read broadcasts; retrying: the database is down")
    ]


def test_an_outage_that_outlasts_the_values_gives_every_loop_a_reset(mq, run):
    async def story(handle):
        loops = [collect(handle, channel) for channel in "abc"]
        await handle.until_idle()
        handle.error = OUTAGE
        mq.broadcast("a", "missed")
        await handle.until_idle()
        testing.later(mq, "10m")
        await handle.until_idle()
        handle.error = None
        await handle.later(2000)
        mq.broadcast("c", "new")
        await handle.until_idle()
        assert loops == [["reset", "reset"], ["reset", "reset"], ["reset", "reset", "new"]]

    run(story)


def test_a_refusal_reaches_every_loop(mq, run):
    async def story(handle):
        loops = [handle.follow("a") for _ in range(3)]
        for each in loops:
            await anext(each)
        waiting = asyncio.gather(*map(anext, loops), return_exceptions=True)
        await handle.until_idle()
        handle.error = mqlite.PermissionDenied("the key was revoked")
        mq.broadcast("a")
        while not waiting.done():  # The other loops' requests fail when their waits end.
            await handle.later(20_000)
        assert await waiting == [handle.error] * 3

    run(story)


@pytest.mark.parametrize(
    "error",
    [
        mqlite.MqliteError("the endpoint returned HTTP status 404"),
        error_of_404({"message": "no route matches"}),
        mqlite.Unavailable("the database server refuses the token", reason="storage"),
    ],
    ids=["a proxy's page", "a gateway's JSON", "a refusal"],
)
def test_a_doubtful_error_is_an_outage_only_after_a_first_response(mq, run, error):
    async def story(handle):
        found = collect(handle, "a")
        await handle.until_idle()
        handle.error = error
        mq.broadcast("a", 1)
        with pytest.raises(type(error)):
            await anext(handle.follow("a"))
        await handle.until_idle()
        handle.error = None
        await handle.later(2000)
        assert found == ["reset", 1]

    run(story)


def test_a_broker_that_was_rolled_back_to_before_broadcasts_ends_a_loop(run):
    async def story(handle):
        items = handle.follow("a", heartbeat=0)
        await anext(items)
        handle.error = error_of_404({"code": "not_found", "message": "no such path: /Read"})
        with pytest.raises(mqlite.Unsupported, match="this broker does not know"):
            await anext(items)

    run(story)


def test_a_loop_continues_after_its_wait_was_canceled(mq, run):
    async def story(handle):
        items = handle.follow("a")
        await anext(items)
        reader = asyncio.create_task(anext(items))
        await handle.until_idle()
        other = collect(handle, "a")
        await handle.until_idle()
        reader.cancel()
        await handle.until_idle()
        mq.broadcast("a", 1)
        await handle.until_idle()
        assert other == ["reset", 1]
        async with aclosing(items):
            assert (await anext(items)).value == 1
        assert await anext(items, "ended") == "ended"

    run(story)


@pytest.mark.costly
def test_abandoned_loops_delay_no_other_and_hold_little_memory(mq, run):
    async def story(handle):
        abandoned = [handle.follow("a") for _ in range(20)]
        for each in abandoned:
            await anext(each)
        mq.broadcast("a", 0)
        for each in abandoned:
            await anext(each)
        live = handle.follow("a")
        await anext(live)
        tracemalloc.start()
        try:
            for number in range(1, 201):
                mq.broadcast("a", [number, "x" * 60_000])
                assert (await anext(live)).value[0] == number
            gc.collect()
            assert tracemalloc.get_traced_memory()[0] < 4_000_000
        finally:
            tracemalloc.stop()
        assert [(await anext(abandoned[0])).value[0] for _ in range(200)] == [*range(1, 201)]

    run(story)


@pytest.mark.parametrize("later_values", [0, 1, 5])
def test_a_slow_loop_learns_of_a_restore_that_the_others_have_passed(
    mq, run, tmp_path, later_values
):
    async def story(handle):
        mq.broadcast("a", "in the backup")
        quick, slow = collect(handle, "a"), handle.follow("a")
        await anext(slow)
        for number in range(3):
            mq.broadcast("a", number)
            assert (await anext(slow)).value == number
        await handle.until_idle()
        with closing(sqlite3.connect(tmp_path / "mq.db")) as connection, connection:
            connection.execute("DELETE FROM mqlite_broadcasts WHERE id > 1")
        await handle.later(20_000)
        assert quick[-1] == "reset"
        for _ in range(later_values):
            mq.broadcast("b")
        waiting = asyncio.create_task(anext(slow))
        await handle.until_idle()
        await handle.later(20_000)
        assert waiting.result().kind == "reset"

    run(story)


def test_a_second_consumer_of_one_loop_is_refused(mq, run):
    async def story(handle):
        items = handle.follow("a")
        await anext(items)
        first = asyncio.create_task(anext(items))
        await handle.until_idle()
        with pytest.raises(RuntimeError, match="call follow for each consumer"):
            await anext(items)
        mq.broadcast("a", 1)
        assert (await first).value == 1

    run(story)
    items = mq.follow("a")
    next(items)
    first = start(next, items)
    eventually(lambda: mq.clock.waiting)
    with pytest.raises(RuntimeError, match="call follow for each consumer"):
        next(items)
    mq.broadcast("a", 2)
    assert first.result().value == 2


def test_closing_the_handle_ends_all_waiting_threads(mq):
    loops = [mq.follow("a") for _ in range(3)]
    for each in loops:
        next(each)
    waiting = [start(next, each) for each in loops]
    eventually(lambda: mq.clock.waiting == 3)
    mq.close()
    assert all(isinstance(each.exception(PATIENCE_S), mqlite.Closed) for each in waiting)


def test_a_follower_writes_nothing(mq):
    mq.broadcast("a", 1)
    position = next(mq.follow("a")).position
    mq.broadcast("a", 2)
    insight.record_statements(mq.core.store, statements := [])
    items = mq.follow("a", after=position, heartbeat=0)
    assert [next(items).kind for _ in range(3)] == ["value", "heartbeat", "heartbeat"]
    assert [each for each in statements if not each.lstrip().startswith("SELECT")] == []


def test_a_program_without_broadcasts_never_reads_their_table(mq):
    insight.record_statements(mq.core.store, statements := [])
    mq.create_queue("q")
    mq.enqueue("q")
    mq.receive("q")[0].complete()
    testing.later(mq, "2d")
    assert len(statements) > 20
    assert [each for each in statements if "broadcasts" in each] == []


def test_an_apps_handles_follow_in_a_test():
    app = mqlite.App()

    @app.task
    def change(id: int) -> None:
        app.mq.broadcast("prices", id)

    async def resume(position):
        return await anext(app.amq.follow("prices", after=position))

    with testing.open_app(app):
        items = app.mq.follow("prices")
        position = next(items).position
        change.enqueue(7).result()
        assert next(items).value == asyncio.run(resume(position)).value == 7


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_threads_that_come_and_go_get_each_value_once_and_in_order(tmp_path, seed):
    """Large values make the slower loops fall out of the feed."""
    channels, total = ["a", "b", "c"], 600
    sent = [*zip(random.Random(seed).choices(channels, k=total), count())]
    expected = {each: [n for channel, n in sent if channel == each] for each in channels}

    def loop(channel, position, chance):
        found, pause = [], threading.Event()
        heartbeat = chance.choice([None, None, 0.01, 1])
        while True:
            for item in mq.follow(channel, "end", after=position, heartbeat=heartbeat):
                assert item.kind != "reset"
                if item.channel == "end":
                    return found
                found += item.value[:1] if item.kind == "value" else []
                position = item.position
                pause.wait(chance.choices([0, 0.002, 0.2], [90, 9, 1])[0])
                if chance.random() < 0.03:
                    break

    with mqlite.open(tmp_path / "mq.db") as mq:
        position = next(mq.follow("a")).position
        loops = [
            (channel, start(loop, channel, position, random.Random(f"{seed} {number}")))
            for number, channel in enumerate(channels * 4)
        ]
        for channel, number in sent:
            mq.broadcast(channel, [number, "x" * (60_000 if number % 5 == 0 else 0)])
        mq.broadcast("end")
        for channel, found in loops:
            assert found.result() == expected[channel]
