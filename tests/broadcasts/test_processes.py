"""Broadcasts between processes and through servers, while those fork, restart or are interrupted."""

import sys
import threading
from contextlib import suppress
from itertools import count

import pytest

import mqlite
from interrupts.points import Interrupt, Interrupts
from mqlite.cli import main
from mqlite.engine.effects import NEW_BROADCAST
from support import libsql, postgres
from support.external import free_port
from support.forking import forks, in_child
from support.patience import PATIENCE_S, eventually, start
from support.pooler import pooler
from support.relay import Relay


def is_waiting(mq):
    return mq.core.store.waiters.count_waiters(NEW_BROADCAST.channel)


def begin(mq, **options):
    items = mq.follow("a", **options)
    assert next(items).kind == "reset"
    return items


@pytest.fixture
def url(request, tmp_path):
    if request.param == "libsql":
        with libsql.contract_server(tmp_path / "mq.db") as url:
            yield url
    elif request.param == "pooler":
        with pooler() as url:
            yield f"{url}schema=broadcasts"
    else:
        yield postgres.fresh_schema() if request.param == "postgres" else tmp_path / "mq.db"


@pytest.mark.parametrize("url", ["file", "postgres", "pooler", "libsql"], indirect=True)
def test_another_handle_wakes_a_loop_that_has_no_timeout(url, monkeypatch):
    monkeypatch.setattr("mqlite.api.following.MAX_WAIT_MS", 3_600_000)
    monkeypatch.setattr("mqlite.embedded.watches.MAX_WAIT_MS", 3_600_000)
    with mqlite.open(url) as mq, mqlite.open(url) as sender:
        items = begin(mq)
        for number in range(3):
            waiting = start(next, items)
            eventually(lambda: is_waiting(mq))
            sender.broadcast("a", number)
            assert waiting.result().value == number


@forks
@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_a_child_follows_although_its_parent_was_reading(url):
    with mqlite.open(url) as mq:
        inherited, waiting = begin(mq), start(next, begin(mq))
        eventually(lambda: is_waiting(mq))

        def child():
            loops = [start(next, each) for each in (inherited, begin(mq))]
            eventually(lambda: is_waiting(mq))
            mq.broadcast("a", 1)
            assert [each.result().value for each in loops] == [1, 1]

        in_child(child)
        assert waiting.result().value == next(inherited).value == 1


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("again", [0, 1, 3])
def test_an_interrupted_loop_loses_nothing_and_stops_no_other(tmp_path, monkeypatch, again):
    """The interrupted loop reads for a sleeping one, so each of its steps concerns both."""
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    with mqlite.open(tmp_path / "mq.db", clock=mqlite.ManualClock()) as mq:
        items, other = begin(mq), begin(mq)
        real_do, sleepers = mq.do, []

        def broadcast_once_the_other_sleeps():
            sleepers.append(start(next, other))
            eventually(lambda: mq.clock.waiting)
            mq.broadcast("a", point)

        def do(request):
            profiler = sys.getprofile()
            sys.setprofile(None)  # The test's own steps are not interrupted.
            mq.do = real_do
            broadcast_once_the_other_sleeps()
            sys.setprofile(profiler)
            return real_do(request)

        for point in count(1):
            mq.do, item, interrupts = do, None, Interrupts(point, again)
            with suppress(Interrupt):
                item = interrupts.run(items.__next__)
            mq.do = real_do
            if not sleepers:  # The interrupt came before the request.
                broadcast_once_the_other_sleeps()
            assert sleepers.pop().result().value == point
            assert (item or start(next, items).result()).value == point
            eventually(
                lambda: not any(each.name == "mqlite-call" for each in threading.enumerate())
            )
            if not interrupts.raised:
                break
        assert point > 50


def test_a_loop_and_a_sender_continue_through_a_database_restart():
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq, mqlite.open(url) as sender:
        items = begin(mq)
        waiting = start(lambda: [next(items).value for _ in range(2)])
        sender.broadcast("a", "before")
        postgres.restart()
        sender.broadcast("a", "after")
        assert waiting.result() == ["before", "after"]


def test_a_loop_continues_after_a_frozen_server_has_thawed(caplog):
    with mqlite.open(postgres.fresh_schema()) as mq:
        items = begin(mq, heartbeat="1s")
        waiting = start(next, (each.value for each in items if each.kind != "heartbeat"))
        eventually(lambda: is_waiting(mq))
        with postgres.frozen():
            eventually(lambda: waiting.done() or "cannot read broadcasts" in caplog.text)
        mq.broadcast("a", "thawed")
        assert waiting.result() == "thawed"


def test_a_sender_whose_response_is_lost_blocks_no_other_and_stores_its_value_once():
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq, Relay(url) as relay:
        items, sender = begin(mq, heartbeat=0), mqlite.open(relay.url)
        sender.broadcast("a", 0)
        relay.go_silent_at(lambda request: b"frozen" in request, "response")
        frozen = start(sender.broadcast, "a", "frozen")
        assert relay.went_silent.wait(PATIENCE_S)
        assert next(items).value == 0
        eventually(lambda: next(items).value == "frozen")
        mq.broadcast("a", 2)
        assert (next(items).value, frozen.done()) == (2, False)
        relay.disconnect_clients()
        frozen.result()
        sender.close()
        assert next(items).kind == "heartbeat"


def test_a_loop_continues_through_a_brokers_restart(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with mqlite.open(tmp_path / "mq.db") as mq, mqlite.connect(f"http://{address}") as client:
        with mq.serving(address, tokens="off"):
            waiting = start(next, begin(client))
            eventually(lambda: is_waiting(mq))
        mq.broadcast("a", "while it was down")
        with mq.serving(address, tokens="off"):
            assert waiting.result().value == "while it was down"


def test_a_copy_leaves_the_values_out_and_resets_followers(tmp_path):
    with mqlite.open(tmp_path / "old.db") as mq:
        mq.broadcast("a", 1)
        position = next(mq.follow("a")).position
    assert main(["copy", str(tmp_path / "old.db"), str(tmp_path / "new.db")]) == 0
    with mqlite.open(tmp_path / "new.db") as mq:
        assert next(mq.follow("a", after=position)).kind == "reset"
