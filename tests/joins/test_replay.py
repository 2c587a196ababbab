"""Histories and replays next to the transactions of other processes."""

import random
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, suppress

import psycopg
import pytest

import mqlite
from support.patience import PATIENCE_S, eventually, start

from . import servers
from .helpers import Undo


def test_an_outbox_adds_to_the_history_only_with_its_commit(mq, caller):
    mq.create_topic("orders", retain="1d")
    mq.subscribe("orders", "billing")
    for body in ("undone", "kept"):
        with suppress(Undo), caller.transaction():
            caller.outbox().publish("orders", body, group_id="g")
            caller.outbox().send("orders", body)
            if body == "undone":
                raise Undo
    assert [each.text for each in mq.peek("orders")] == ["kept", "kept"]


@pytest.mark.slow
def test_mqlite_send_adds_to_the_history_and_a_late_subscription_waits_for_it(monkeypatch):
    url = servers.database()
    with mqlite.open(url) as mq, psycopg.connect(**servers.arguments(url)) as shop:
        mq.create_topic("orders", retain="1d")
        mq.subscribe("orders", "billing")
        mq.update_queue("billing", dedup_window="1h")
        mq.create_queue("plain")
        later = "SELECT mqlite_send('orders', 'canceled', at => now() + interval '1 h')"
        [(seq,)] = shop.execute(later)
        shop.commit()
        mq.cancel("billing", seq)
        for queue in ("orders", "orders", "plain"):
            shop.execute(f"SELECT mqlite_send('{queue}', 'to {queue}', group_id => 'g')")

        monkeypatch.setattr("mqlite.requests.replays.MAX_WAIT_S", 0)
        holder = f"process {shop.info.backend_pid} "
        with pytest.raises(mqlite.Unavailable, match=holder):
            mq.subscribe("orders", "search", since="1h")
        assert any("'search'" in each and holder in each for each in mq.status().warnings)
        mq.subscribe("orders", "search", expr='subject != "other"')
        mq.publish("orders", "meanwhile")
        mq.publish("orders", "filtered", subject="other")
        monkeypatch.undo()
        waiting = start(
            lambda: mq.subscribe("orders", "search", expr='subject != "other"', since="1h")
        )
        shop.commit()
        waiting.result(PATIENCE_S)
        assert [each.text for each in mq.peek("search")] == ["to orders", "meanwhile"]
        assert [each.text for each in mq.peek("plain")] == ["to plain"]
        assert mq.examine() == []


@pytest.mark.slow
def test_a_replay_yields_to_a_transaction_that_holds_one_of_its_groups(monkeypatch):
    def publish_slowly(progress):
        if not steps:
            mqlite.outbox(shop, schema=schema).publish("orders", "b live", group_id="b")
        elif progress.waits_for:
            mqlite.outbox(shop, schema=schema).publish("orders", "a live", group_id="a")
            shop.commit()
        steps.append(bool(progress.waits_for))

    monkeypatch.setattr("mqlite.engine.admin.replays._CHUNKS_PER_CALL", 1)
    url, steps = servers.database(), []
    with mqlite.open(url) as mq, psycopg.connect(**servers.arguments(url)) as shop:
        [(schema,)] = shop.execute("SELECT current_schema()")
        mq.create_topic("orders", retain="1d")
        mq.send_batch("orders", [mqlite.message(group, group_id=group) for group in "ab"])
        mq.subscribe("orders", "billing")
        assert mq.replay("billing", since="1h", progress=publish_slowly).count == 2
        assert True in steps
        assert [each.text for each in mq.peek("billing")] == ["a", "b", "b live", "a live"]
        assert [each.text for each in mq.receive("billing", max_messages=9)] == ["a", "b"]


PUBLISHER = """
import os, random, sys, time
import mqlite
url, name, seed, stop = sys.argv[1:]
chance, number = random.Random(seed), 0
with mqlite.open(url) as mq:
    while not os.path.exists(stop):
        with mq.transaction() as tx:
            for _ in range(chance.randint(1, 4)):
                number += 1
                tx.publish("orders", f"{name} {number}", group_id=f"{name} {chance.randrange(3)}")
            is_long = url.startswith("postgres") and chance.random() < 0.05
            time.sleep(0.4 if is_long else 0)
        mq.publish("orders", f"{name} shared {number}", group_id="shared")
        time.sleep(0.02)
"""
REPLAYER = """
import os, sys
import mqlite
from mqlite.engine.messages import replay_copying
url, action, chunks = sys.argv[1:]
replay_copying._CHUNK_ROWS, original, calls = 5, replay_copying.deliver, []
def deliver_and_die(*arguments):
    count = original(*arguments)
    calls.append(count)
    if len(calls) == int(chunks):
        os._exit(9)  # inside the chunk's transaction
    return count
replay_copying.deliver = deliver_and_die
with mqlite.open(url) as mq:
    mq.subscribe("orders", "late", since="1h") if action == "subscribe" else mq.replay("again", since="1h")
"""


def by_group(mq, queue):
    groups, from_seq = defaultdict(list), 0
    while True:
        page = mq.peek(queue, from_seq=from_seq, max_messages=1000)
        for message in page:
            groups[message.group_id].append((message.text, message.replayed))
        if not (from_seq := page.next_from_seq):
            return groups


@pytest.mark.slow
@pytest.mark.parametrize(("store", "seed"), [("file", 1), ("postgres", 2)])
def test_subscribing_and_replaying_with_kills_while_processes_publish(store, seed, tmp_path):
    url = servers.database() if store == "postgres" else str(tmp_path / "mq.db")
    chance, stop = random.Random(seed), tmp_path / "stop"

    def is_replaying():
        mq.maintain()
        return any("replay" in each for each in mq.status().warnings)

    with mqlite.open(url) as mq, ExitStack() as stack:
        mq.create_topic("orders", retain="1d")
        mq.subscribe("orders", "reference")
        mq.subscribe("orders", "again")
        command = [sys.executable, "-c", PUBLISHER, url]
        publishers = [
            stack.enter_context(subprocess.Popen([*command, name, f"{seed} {name}", str(stop)]))
            for name in "abc"
        ]
        stack.callback(stop.touch)
        for action in ("subscribe", "replay"):
            wanted = mq.stats("reference").total + 40
            eventually(lambda wanted=wanted: mq.stats("reference").total > wanted)
            arguments = (url, action, str(chance.randint(1, 4)))
            assert subprocess.run([sys.executable, "-c", REPLAYER, *arguments]).returncode in (0, 9)
            eventually(lambda: not is_replaying() or time.sleep(0.05))
        stop.touch()
        assert [each.wait(PATIENCE_S) for each in publishers] == [0, 0, 0]

        reference, late, again = (by_group(mq, queue) for queue in ("reference", "late", "again"))
        assert reference.keys() == late.keys() == again.keys()
        assert all(
            any(flag for each in groups.values() for _, flag in each) for groups in (late, again)
        )
        for group, sent in reference.items():
            texts = [text for text, _ in sent]
            assert [text for text, _ in late[group]] == texts
            # The group has what was waiting, then all of that again, and then the live messages.
            replayed = sum(flag for _, flag in again[group])
            assert [text for text, _ in again[group]] == texts[:replayed] + texts
        assert (mq.examine(), [queue.paused for queue in mq.list_queues()]) == ([], [False] * 3)
