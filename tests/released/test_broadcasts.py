"""Broadcasts next to 0.8.0, which has no such operations and must keep working on their table."""

from contextlib import ExitStack

import pytest

import mqlite
from mqlite.cli import main
from mqlite.stores import migration_policy
from released import test_additions
from released.test_additions import remove_additions, rows
from released.test_older_workers import start
from released.test_reruns import responds
from support.external import free_port
from support.patience import PATIENCE_S, eventually

url = test_additions.url
pytestmark = pytest.mark.slow

PREVIOUS = """
import sys, mqlite
from mqlite import testing
with mqlite.open(sys.argv[1], clock=mqlite.ManualClock()) as mq:
    assert not hasattr(mq, "broadcast")
    mq.send("q", "x")
    testing.later(mq, "1h")
    [message] = mq.receive("q")
    message.complete()
    assert mq.examine() == []
"""


def test_0_8_works_next_to_broadcasts_and_a_later_sender_removes_them(url, tmp_path):
    clock = mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q")
        mq.broadcast("a", "old")
    with start("0.8.0", tmp_path, {}, "-c", PREVIOUS, url) as process:
        assert process.wait(PATIENCE_S) == 0
    assert rows(url, "SELECT kind FROM mqlite_follow_ups") == []
    clock.advance(3_600_000)
    with mqlite.open(url, clock=clock) as mq:
        mq.broadcast("a", "new")
    assert rows(url, "SELECT channel FROM mqlite_broadcasts ORDER BY id") == [("",), ("a",)]


def test_a_broker_of_0_8_serves_the_database_and_refuses_broadcasts_by_name(tmp_path):
    path, address = str(tmp_path / "mq.db"), f"127.0.0.1:{free_port()}"
    with mqlite.open(path) as mq:
        mq.create_queue("q")
        mq.broadcast("a", 1)
    arguments = "-m", "mqlite", "serve", "--db", path, "--addr", address
    with ExitStack() as stack:
        broker = stack.enter_context(start("0.8.0", tmp_path, {"MQLITE_TOKENS": "off"}, *arguments))
        stack.callback(broker.kill)
        client = stack.enter_context(mqlite.connect(f"http://{address}"))
        eventually(lambda: responds(client))
        client.send("q", "x")
        assert len(client.receive("q")) == 1
        with pytest.raises(mqlite.Unsupported, match=r"SendBroadcast .*; upgrade the broker"):
            client.broadcast("a", 2)
        with pytest.raises(mqlite.Unsupported, match="does not know the operation ReadBroadcasts"):
            next(client.follow("a"))


def test_before_the_migration_a_broadcast_is_refused_and_a_follower_waits(url):
    mqlite.open(url).close()
    remove_additions(url)
    with migration_policy.using("inspect"), mqlite.open(url) as mq:
        items = mq.follow("a", heartbeat=0)
        assert [next(items).kind for _ in range(2)] == ["reset", "heartbeat"]
        with pytest.raises(mqlite.SchemaMismatch, match="mqlite migrate"):
            mq.broadcast("a", 1)
        assert main(["broadcast", "a", "2", "--db", url]) == 0
        assert next(items).value == 2
