"""Adding or removing a subscription does not read the topic's other subscriptions."""

from contextlib import nullcontext

import pytest

import mqlite
from mqlite.engine import catalog
from rest.support import subscriber_path, topic_path
from support import libsql

OTHERS = 40


@pytest.fixture(
    params=[
        ":memory:",
        pytest.param("postgres", marks=pytest.mark.slow),
        pytest.param("libsql", marks=pytest.mark.libsql),
    ]
)
def store(request, tmp_path):
    is_libsql = request.param == "libsql"
    with libsql.contract_server(tmp_path / "q.db") if is_libsql else nullcontext() as url:
        yield url or request.param


def test_no_change_reads_the_other_subscriptions(mq, url, rest, monkeypatch):
    rest.create("events", *map(str, range(OTHERS)))
    queues_read, from_row = [], catalog.queue_from_row
    monkeypatch.setattr(
        catalog, "queue_from_row", lambda row: queues_read.append(row[1]) or from_row(row)
    )
    mq.create_topic("events", retain="1h")
    mq.subscribe("events", "filtered", expr="body_size > 1")
    mq.subscribe("events", "filtered", expr="body_size > 2")
    mq.subscribe("events", "late", since="1h")
    with mqlite.connect(url) as client:
        client.subscribe("events", "remote")
    for name in "added", "removed":
        rest.post(f"{topic_path('events')}/subscribers", [{"name": name}])
    assert rest.ask("DELETE", subscriber_path("events", "removed")).status == 204
    workers = mqlite.Workers()
    for name in "first", "second":
        workers.subscriber("events", name)(lambda message: None)
    for _ in range(2):
        workers.prepare(mq)
    assert "filtered" in queues_read
    assert "events/0" not in queues_read

    # A publisher still sees every change.
    mq.publish("events", "abc")
    names = {"filtered", "late", "remote", "events/added", "first", "second"}
    assert [mq.stats(name).total for name in names] == [1] * len(names)
    assert len(mq.list_subscriptions()) == OTHERS + len(names)
