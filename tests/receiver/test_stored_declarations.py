"""What the database stores of a subscriber's declarations."""

import json
import sqlite3
from contextlib import closing

import pytest

import mqlite
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import Declaration, WorkerReport


def prepare(path, **options):
    """Starts a release, and returns its subscription's time to live."""
    workers = mqlite.Workers()
    workers.subscriber("orders", "billing", **options)(lambda _: None)
    with mqlite.open(path) as mq:
        workers.prepare(mq)
        [queue] = mq.list_queues()
    return queue.config.default_ttl_ms


@pytest.mark.parametrize("is_of_0_13", [False, True])
def test_the_deploy_after_a_rollback_resets_what_the_rollback_has_left(tmp_path, is_of_0_13):
    path = tmp_path / "mq.db"
    assert [prepare(path), prepare(path, default_ttl="1s"), prepare(path)] == [0, 1000, 1000]
    with closing(sqlite3.connect(path)) as connection, connection:
        [(text,)] = connection.execute("SELECT declarations FROM mqlite_queues")
        history = json.loads(text)
        assert history["left_by_later"] == {"default_ttl_ms": 1000}
        if is_of_0_13:
            history["written"] |= history.pop("left_by_later")
            connection.execute("UPDATE mqlite_queues SET declarations = ?", [json.dumps(history)])
    assert [prepare(path), prepare(path, max_delivery_count=3)] == [1000, 0]


def test_a_workers_filters_are_those_of_its_declarations():
    declarations = {"billing": Declaration({"expr": "subject == 'a'"}), "odd": Declaration({})}
    with mqlite.open(":memory:") as mq:
        mq.do(Heartbeat(worker=WorkerReport(id="w", declarations=declarations)))
        assert mq.list_workers()[0].filters == {"billing": "subject == 'a'"}
