"""Subscribers get the events of a group in order, however those are published."""

import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack

import pytest

import mqlite
from support import postgres
from support.busy_site import BusySite
from support.patience import eventually, lines

pytestmark = pytest.mark.slow
PROGRAM = """
import os, random, sys, threading, psycopg, mqlite
from concurrent.futures import ThreadPoolExecutor
url, name = sys.argv[1:]
server, _, schema = url.rpartition("schema=")
mq, workers = mqlite.open(url), mqlite.Workers()

def handle(messages):
    marks = {f"{each.queue} {each.group_id}" for each in messages}
    for mark in marks:
        os.mkdir(mark)  # This fails if another handler has the group.
    with open(messages[0].queue, "a") as file:
        file.write("".join(f"{each.group_id},{each.text}\\n" for each in messages))
    for mark in marks:
        os.rmdir(mark)

def publish(way):
    chance = random.Random(way + name)
    with psycopg.connect(server.rstrip("&?")) as connection:
        for n in range(60):
            texts = [f"{name} {way} {n} {k}" for k in range(5 if way == "batch" else 1)]
            events = [mqlite.publication(t, group_id=f"g{chance.randrange(8)}", idempotency_key=t) for t in texts]
            if way == "sql":
                connection.execute(f"SELECT {schema}.mqlite_send('orders', %s::text, %s)", (texts[0], events[0].group_id))
            else:
                (mqlite.outbox(connection, schema=schema) if way == "outbox" else mq).publish_batch("orders", events)
            connection.commit()

workers.worker("search", batch=3, concurrency=2)(handle)
workers.worker("audit", batch=20, concurrency=2, batch_per_group=5)(handle)
threading.Thread(target=workers.run, args=(mq,), daemon=True).start()
list(ThreadPoolExecutor(4).map(publish, ["single", "batch", "outbox", "sql"]))
print("published", flush=True)
sys.stdin.read()
"""


def start(stack, folder, *arguments):
    process = subprocess.Popen(
        [sys.executable, *arguments],
        cwd=folder,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    stack.callback(stack.enter_context(process).kill)
    return process


def by_group(pairs):
    texts = defaultdict(list)
    for group, text in pairs:
        texts[group].append(text)
    return texts


def test_two_processes_keep_the_order_on_a_busy_site(tmp_path):
    site, queues = BusySite(url := postgres.fresh_schema()), ["search", "audit"]
    with mqlite.open(url) as mq, ExitStack() as stack:
        for queue in queues:
            mq.subscribe("orders", queue)
            mq.update_queue(queue, max_delivery_count=1)
        with site.running():
            processes = [
                start(stack, tmp_path, "-c", PROGRAM, url, each) for each in ("first", "second")
            ]
            assert [each.stdout.readline() for each in processes] == [b"published\n"] * 2
        eventually(lambda: not any(mq.stats(queue).total for queue in queues))
        history = []
        while page := mq.peek("orders", from_seq=history[-1].seq_number + 1 if history else 0):
            history += page
    assert len(history) == 2 * 8 * 60 + len(site.published)
    for queue in queues:
        handled = by_group(line.split(",") for line in lines(tmp_path / queue))
        assert handled == by_group((each.group_id, each.text) for each in history)
