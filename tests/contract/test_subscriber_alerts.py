"""A subscriber's `on_failure`."""

from contextlib import suppress

import pytest

import mqlite
from mqlite import InvalidArgument
from mqlite.engine.activity import stored_copies
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport
from support.patience import start


@pytest.fixture
def mq(world):
    if "async" in world.way:
        pytest.skip("an app takes a sync handle")
    return world.mq


def build(mq, name="billing", alert_options=None, **options):
    app = mqlite.App(mq)
    app.task(lambda job: None, name="alert", **alert_options or {})
    app.subscriber("orders", name, **options)(lambda message: None)
    return app


def new_alerts(world):
    """Completes the waiting alerts, and returns their arguments."""
    world.later(1000)
    messages = world.mq.receive("default", max_messages=100)
    for message in messages:
        message.complete()
    return [message.json()["args"][0] for message in messages]


def fail(mq, queue="billing", **fields):
    mq.send("orders", "ACCOUNT-1", **fields)
    [message] = mq.receive(queue)
    message.reject(reason="Unknown", description=message.text)
    return message.seq_number


def test_each_cause_of_a_dead_letter_alerts_once(world, mq):
    build(mq, on_failure="alert", expr="body_json.total > 0", max_delivery_count=1).prepare()
    mq.subscribe("orders", "audit")
    for group in "reject", "last", "crash":
        mq.publish("orders", json={"total": 1}, group_id=group, subject="placed")
    rejected, last, _ = mq.receive("billing", max_messages=3)
    rejected.reject(reason="Malformed", description="no total")
    last.abandon()
    mq.receive("audit")[0].reject()
    mq.send("orders", json={"total": 1}, group_id="expiry", ttl="1m")
    mq.publish("orders", json={"total": "many"}, group_id="filter")
    world.later(3_600_000)
    alerts = {each["group_id"]: each for each in new_alerts(world)}
    dead = mq.peek("billing", state="dead_lettered")
    assert len(dead) == 5
    assert {group: (each["queue"], each["seq_number"]) for group, each in alerts.items()} == {
        each.group_id: ("billing", each.seq_number) for each in dead
    }
    assert [alerts["reject"][field] for field in ("id", "subject", "error")] == [
        f"billing#{rejected.seq_number}",
        "placed",
        "Malformed: no total",
    ]
    assert len(mq.list_jobs()) == 5

    mq.redrive("billing", [rejected.seq_number, alerts["filter"]["seq_number"]])
    mq.receive("billing")[0].reject()
    assert [each["group_id"] for each in new_alerts(world)] == ["reject"]


def test_a_rejection_that_is_rolled_back_does_not_alert(world, mq):
    if world.way not in ("sync", "postgres"):
        pytest.skip("needs a transaction in this process")
    build(mq, on_failure="alert").prepare()
    mq.publish("orders", "x")
    [held] = mq.receive("billing")
    with suppress(ZeroDivisionError), mq.transaction() as transaction:
        transaction.reject("billing", *held.lease)
        raise ZeroDivisionError
    assert new_alerts(world) == []


def test_the_apps_handler_does_not_cover_subscribers(world, mq):
    app = mqlite.App(mq, on_failure="alert")
    app.task(lambda job: None, name="alert")
    app.subscriber("orders", "billing")(lambda message: None)
    app.prepare()
    fail(mq)
    assert new_alerts(world) == []


def test_a_debounced_handler_merges_a_storm(world, mq):
    merging = {"unique": "{job.queue}", "debounce": "10m", "max_debounce": "30m"}
    build(mq, alert_options=merging, on_failure="alert").prepare()
    for _ in range(20):
        fail(mq)
    assert new_alerts(world) == []
    world.later(600_000)
    assert [each["queue"] for each in new_alerts(world)] == ["billing"]


def test_the_handler_follows_the_rule_for_deploys(world, mq):
    old, new = build(mq), build(mq, on_failure="alert")
    old.prepare()
    new.prepare()
    report = WorkerReport(id="new", declarations=new._build_workers()._declarations())

    def alerts():
        fail(mq)
        return len(new_alerts(world))

    mq.do(Heartbeat(worker=report))
    old.prepare()
    assert alerts() == 1
    mq.do(Heartbeat(worker=report, stopped=True))
    old.prepare()
    assert alerts() == 0
    new.prepare()
    assert alerts() == 1
    mq.unsubscribe("orders", "billing", discard_messages=True)
    mq.subscribe("orders", "billing")
    assert alerts() == 0
    new.prepare()
    assert alerts() == 1


def test_a_subscriber_with_the_longest_name_has_a_handler(world, mq):
    build(mq, "n" * 255, on_failure="alert").prepare()
    fail(mq, "n" * 255)
    assert [each["queue"] for each in new_alerts(world)] == ["n" * 255]


@pytest.mark.parametrize("stage", ["call", "waiting", "completed", "redriven"])
@pytest.mark.parametrize(
    "selection",
    [
        {"properties": {"customer": "ada"}},
        {"queue": "billing", "properties": {"customer": "ada"}},
        {"queue": "billing", "group_id": "ada"},
        {"queue": "orders", "group_id": "ada"},
        {"queue": "orders", "message_id": "ada"},
    ],
    ids=" ".join,
)
def test_an_erasure_finds_the_alerts_of_its_messages(world, mq, selection, stage):
    build(mq, on_failure="alert").prepare()
    for name in "ada", "bob":
        fail(mq, group_id=name, message_id=name, properties={"customer": name})
    if stage == "waiting":
        world.later(1000)
    elif stage != "call":
        assert len(new_alerts(world)) == 2
    if stage == "redriven":
        mq.redrive("billing")
        mq.complete_batch("billing", mq.receive("billing", max_messages=2))
    assert not mq.erase(**selection).left
    world.later(1000)
    assert [job.properties for job in mq.list_jobs()] == [{"customer": "bob"}]


@pytest.mark.parametrize("stage", ["call", "waiting", "completed"])
@pytest.mark.parametrize("queue", ["", "orders"])
def test_an_erasure_by_a_corrected_property_finds_the_earlier_alert(world, mq, stage, queue):
    build(mq, on_failure="alert").prepare()
    seq, _ = (fail(mq, properties={"customer": "typo", "region": "eu"}) for _ in range(2))
    if stage != "call":
        world.later(1000) if stage == "waiting" else new_alerts(world)
    mq.update_message("billing", seq, properties={"customer": "ada"})
    scope = {"queue": queue} if queue else {}
    assert not mq.erase(properties={"customer": "ada", "region": "eu"}, **scope).left
    world.later(1000)
    assert (len(mq.list_jobs()), mq.stats("billing").dead_lettered) == (1, 1)


def test_an_alert_that_is_enqueued_during_an_erasure_counts_once(world, mq, monkeypatch):
    build(mq, on_failure="alert").prepare()
    fail(mq, group_id="ada")
    delete = stored_copies.delete_cancel_calls

    def delete_after_maintenance(keys):
        start(world.maintain).result()
        return delete(keys)

    monkeypatch.setattr(stored_copies, "delete_cancel_calls", delete_after_maintenance)
    assert mq.erase(queue="billing", group_id="ada").counts["default"] == {"jobs": 1}
    assert mq.list_jobs() == []


def test_handlers_that_are_refused(mq):
    with pytest.raises(InvalidArgument, match="must be a task of its app"):
        build(mq, on_failure="typo").prepare()
    with pytest.raises(InvalidArgument, match="must be a task of its app"):
        build(mq, on_failure=print).prepare()
    with pytest.raises(InvalidArgument, match=r"App\.subscriber"):
        mqlite.Workers().subscriber("orders", "billing", on_failure="alert")
    assert mq.list_subscriptions() == []
