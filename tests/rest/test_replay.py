"""`/v1` on a topic that has `retain`."""

import pytest

import mqlite
from mqlite.requests.replays import Replay
from support.patience import eventually, start

from .conftest import STORES
from .support import subscriber_path


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("verb", ["ack", "batch"])
def test_two_copies_with_one_id_settle_separately(rest, mq, verb):
    rest.create("orders", "billing")
    mq.create_topic("orders", retain="1d")
    message_id = rest.publish("orders")
    [original] = rest.claim("orders", "billing")
    assert mq.replay("orders/billing", since="1h").count == 1
    [copy] = rest.claim("orders", "billing")
    assert original["id"] == copy["id"] == message_id
    path = subscriber_path("orders", "billing")
    for delivery, left in ((original, [True]), (copy, [])):
        if verb == "ack":
            assert rest.settle(path, delivery, "ack").status == 200
        else:
            item = {"message_id": message_id, "receipt_token": delivery["receipt_token"]}
            rest.post(f"{path}/messages/batch/ack", [item])
        assert [each.replayed for each in mq.peek("orders/billing")] == left


def test_a_claim_during_a_replay_waits_for_its_end(rest, mq, monkeypatch):
    monkeypatch.setattr("mqlite.engine.admin.replays._CHUNKS_PER_CALL", 1)
    rest.create("orders", "billing")
    mq.create_topic("orders", retain="1d")
    rest.publish("orders")
    assert mq.do(Replay(queue="orders/billing", since_ago_ms=60_000)).cursor
    claim = start(rest.claim, "orders", "billing")
    [queue] = mq.list_queues()
    eventually(lambda: mq.core.store.waiters.count_waiters(int(queue.generation)) or claim.done())
    mq.maintain()
    assert len(claim.result()) == 2


def test_the_history_needs_manage(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq, mq.serving(tokens=["mqk_admin"]) as url:
        mq.create_topic("orders", retain="1d")
        mq.send("orders", "event")
        for queues in (None, ["orders"]):
            key = mq.create_key(
                mqlite.generate_key_id(), name="k", permissions=["send", "listen"], queues=queues
            )
            with (
                mqlite.connect(url, token=key.token) as client,
                pytest.raises(mqlite.PermissionDenied),
            ):
                client.peek("orders")
