"""A `/v1` client and an mqlite client share topics and messages on one broker."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.engine.ids import is_uuid
from mqlite.errors import LockLost, NotFound
from mqlite.queue import MQ
from mqlite.requests.publishing import Publish

from .conftest import STORES
from .support import Rest, subscriber_path, topic_path

pytestmark = pytest.mark.parametrize("store", STORES)

TOPICS = ["orders", "50% off", "a/b", "%2F", "späti", "what?now#1", "a+b c", "..x", "-", "a;b=c,d"]


@pytest.fixture
def client(url: str) -> Iterator[MQ]:
    """An mqlite client over HTTP."""
    with mqlite.connect(url, token=None) as connected:
        yield connected


def test_an_mqlite_client_receives_messages_published_by_v1(rest: Rest, client: MQ) -> None:
    rest.create("orders", "billing")
    id_ = rest.publish("orders", "héllo", headers={"a": "b"}, correlation_id="c", priority=7)
    [message] = client.receive("orders/billing")
    assert (message.text, message.message_id, message.correlation_id) == ("héllo", id_, "c")
    assert (dict(message.properties), message.priority) == ({"a": "b"}, 7)
    message.complete()
    [delivery] = rest.get(f"/topics/orders/messages/{id_}")["deliveries"]
    assert (delivery["subscriber"], delivery["status"]) == ("billing", "processed")


@pytest.mark.parametrize("message_id", ["", "7", "order-7", "0123456789" * 4, "A" * 36])
def test_v1_claims_messages_sent_by_an_mqlite_client(
    rest: Rest, client: MQ, message_id: str
) -> None:
    rest.create("orders", "billing")
    client.subscribe("orders", "archive")
    fields: Any = {"message_id": message_id, "subject": "s", "properties": {"a": "b"}}
    client.send("orders", "hello", correlation_id="c", **fields)
    for subscriber in ("billing", "archive"):
        path = subscriber_path("orders", subscriber)
        [delivery] = rest.claim("orders", subscriber)
        assert is_uuid(delivery["id"])
        shown = {name: delivery[name] for name in ("message", "headers", "correlation_id")}
        assert shown == {"message": "hello", "headers": {"a": "b"}, "correlation_id": "c"}
        assert rest.settle(path, delivery, "nack", retry_delay="1ms", error="no").status == 200
        [error] = rest.get(f"{path}/messages/{delivery['id']}/errors")["errors"]
        assert (error["error"], error["message_id"]) == ("no", delivery["id"])
        assert rest.get(f"/topics/orders/messages/{delivery['id']}")["message"] == "hello"


def test_a_binary_body_is_shown_as_far_as_text_can(rest: Rest, client: MQ) -> None:
    rest.create("orders", "billing")
    client.send("orders", b"\xff\x00a\xc3")
    [delivery] = rest.claim("orders", "billing")
    assert delivery["message"] == "\ufffd\x00a\ufffd"


def test_a_lease_of_v1_is_settled_by_an_mqlite_client(rest: Rest, client: MQ) -> None:
    rest.create("orders", "billing")
    for _ in range(3):
        rest.publish("orders")
    done, failed, lost = rest.claim("orders", "billing")
    path = subscriber_path("orders", "billing")
    numbers = {each.message_id: each.seq_number for each in client.peek("orders/billing")}

    def lease(delivery: dict[str, Any]) -> tuple[str, int, str]:
        return "orders/billing", numbers[delivery["id"]], delivery["receipt_token"]

    client.renew(*lease(done))
    client.complete(*lease(done))
    client.abandon(*lease(failed))
    client.reject(*lease(lost))
    states = {
        each["id"]: rest.get(f"/topics/orders/messages/{each['id']}")["deliveries"][0]["status"]
        for each in (done, failed, lost)
    }
    assert [*states.values()] == ["processed", "pending", "dead_letter"]
    assert rest.settle(path, done, "ack").status == 200  # again
    assert rest.settle(path, failed, "ack").json["reason"] == LockLost.code


@pytest.mark.parametrize("how", ["ack", "nack", "snooze", "lease"])
def test_a_lease_of_an_mqlite_client_is_settled_by_v1(rest: Rest, client: MQ, how: str) -> None:
    rest.create("orders", "billing")
    rest.publish("orders")
    [message] = client.receive("orders/billing")
    held = {"id": message.message_id, "receipt_token": message.lock_token}
    assert rest.settle(subscriber_path("orders", "billing"), held, how).status == 200
    if how == "lease":
        message.complete()
    else:
        with pytest.raises(LockLost):
            message.abandon()


def test_a_queue_of_mqlite_is_no_topic(rest: Rest, client: MQ) -> None:
    client.create_queue("jobs")
    assert rest.ask("GET", "/topics/jobs/subscribers").json["code"] == "topic_not_found"
    wanted = {"name": "jobs", "subscribers": [{"name": "w"}]}
    assert rest.ask("POST", "/topics", wanted).json["code"] == "conflict"
    assert rest.get("/topics") == {"topics": []}


def test_pauses_hold_on_both_sides(rest: Rest, client: MQ) -> None:
    rest.create("orders", "billing")
    rest.publish("orders")
    claim = f"{subscriber_path('orders', 'billing')}/claim?timeout=1ms"
    client.pause_queue("orders/billing")
    assert rest.ask("POST", claim).json["reason"] == "paused"
    rest.post("/topics/orders/subscribers/billing/resume")
    rest.post("/topics/orders/pause")
    assert client.receive("orders/billing") == []
    rest.post("/topics/orders/resume")
    assert len(client.receive("orders/billing")) == 1


def test_deletions_apply_to_both_contracts(rest: Rest, client: MQ) -> None:
    rest.create("orders", "billing", "shipping")
    assert rest.ask("DELETE", "/topics/orders/subscribers/billing").status == 204
    with pytest.raises(NotFound):
        client.receive("orders/billing")
    client.unsubscribe("orders", "orders/shipping")
    assert rest.get("/topics/orders/subscribers") == {"subscribers": []}
    assert rest.ask("POST", "/topics/orders/messages", {}).json["reason"] == "no_subscription"
    client.delete_topic("orders", discard_messages=True)
    assert rest.ask("GET", "/topics/orders/subscribers").json["code"] == "topic_not_found"


@pytest.mark.parametrize("topic", TOPICS)
def test_names_that_mqlite_made_can_be_addressed(rest: Rest, client: MQ, topic: str) -> None:
    subscription = f"{topic} to/%41"
    client.subscribe(topic, subscription)
    id_ = rest.publish(topic, "x")
    assert [each["name"] for each in rest.get("/topics")["topics"]] == [topic]
    listed = rest.get(f"{topic_path(topic)}/subscribers")["subscribers"]
    assert [each["name"] for each in listed] == [subscription]
    path = subscriber_path(topic, subscription)
    [delivery] = rest.claim(topic, subscription)
    assert delivery["id"] == id_
    assert rest.settle(path, delivery, "ack").status == 200
    assert rest.ask("DELETE", path).status == 204


def test_an_update_by_an_mqlite_client_keeps_v1_settings(
    rest: Rest, client: MQ, mq: Embedded, clock: ManualClock
) -> None:
    """An mqlite client that gives settings it knows does not reset those it does not know."""
    rest.create("orders", "billing", max_attempts=2, retry_policy={"initial_delay": "1m"})
    client.create_queue("orders/billing", kind="subscription", max_delivery_count=2)
    rest.publish("orders")
    [message] = client.receive("orders/billing")
    message.abandon()
    [listed] = rest.get("/topics/orders/subscribers/billing/messages")["messages"]
    assert listed["visible_at"] > listed["created_at"]
    clock.advance(2 * 60_000)
    mq.maintain()
    [message] = client.receive("orders/billing")
    message.abandon()
    [dead] = rest.get("/topics/orders/subscribers/billing/dlq")["messages"]
    assert dead["failure_count"] == 2


@pytest.mark.parametrize("again", ["replay", "redrive"])
def test_a_redriven_delivery_is_visible_from_the_time_of_the_redrive(
    rest: Rest, mq: Embedded, clock: ManualClock, again: str
) -> None:
    rest.create("orders", "billing", max_attempts=1)
    id_ = rest.publish("orders")
    path = subscriber_path("orders", "billing")
    assert rest.settle(path, rest.claim("orders", "billing")[0], "nack").status == 200
    clock.advance(60_000)
    if again == "replay":
        rest.post(f"{path}/dlq/replay", {"message_ids": [id_]})
    else:
        mq.redrive("orders/billing")
    now = rest.publish("orders")
    old, new = (rest.get(f"/topics/orders/messages/{each}")["deliveries"] for each in (id_, now))
    assert old[0]["visible_at"] == new[0]["visible_at"]


def test_no_delivery_is_shown_as_visible_before_it_was_published(rest: Rest, client: MQ) -> None:
    client.subscribe("orders", "mails")
    id_ = rest.publish("orders")
    client.receive("mails")[0].reject()
    client.redrive("mails")
    [listed] = rest.get("/topics/orders/subscribers/mails/messages")["messages"]
    status = rest.get(f"/topics/orders/messages/{id_}")
    assert listed["visible_at"] == status["deliveries"][0]["visible_at"] == status["created_at"]
    [claimed] = rest.claim("orders", "mails")
    assert claimed["visible_at"] == claimed["created_at"]


def test_deliveries_of_a_deleted_subscriber_cause_no_duplicate(rest: Rest, mq: Embedded) -> None:
    """Also before maintenance has taken it away."""
    rest.create("orders", "billing")
    id_ = rest.publish("orders", "x", idempotency_key="k")
    path = subscriber_path("orders", "billing")
    assert rest.ask("DELETE", path).status == 204
    rest.post("/topics/orders/subscribers", [{"name": "billing"}])
    again = rest.post(
        "/topics/orders/messages?wait_for=commit", {"message": "y", "idempotency_key": "k"}
    )
    assert (again["message_id"], again["duplicate"]) == (id_, False)
    mq.maintain()
    assert [each["message"] for each in rest.claim("orders", "billing")] == ["y"]


def test_deliveries_of_a_deleted_subscriber_block_no_schedule(rest: Rest, mq: Embedded) -> None:
    rest.create("orders", "billing", "shipping")
    mq.create_schedule("nightly", queue="orders", cron="0 3 * * *")
    mq.run_schedule("nightly")
    mq.receive("orders/shipping")[0].complete()
    assert rest.ask("DELETE", subscriber_path("orders", "billing")).status == 204
    assert mq.run_schedule("nightly").status == "running"
    assert [run.status for run in mq.schedule_runs("nightly")] == ["running", "completed"]


def test_a_time_before_the_year_1_does_not_spoil_a_list(rest: Rest, client: MQ) -> None:
    rest.create("orders", "billing")
    client.do(Publish(topic="orders", messages=[mqlite.Publication(scheduled_at_ms=-(2**63))]))
    [listed] = rest.get(subscriber_path("orders", "billing") + "/messages")["messages"]
    assert listed["visible_at"] == "0001-01-01T00:00:00Z"
