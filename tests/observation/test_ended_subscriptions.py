"""A subscription that has ended leaves nothing in listings, metrics or a publisher's memory."""

import mqlite
from support.patience import eventually


def names_in_metrics(mq):
    observed = mq.observe()
    return {each.queue for each in (*observed.queues, *observed.messages)}


def test_only_a_queue_keeps_its_series():
    with mqlite.open(":memory:", clock=(clock := mqlite.ManualClock())) as mq:
        mq.create_queue("queue")
        mq.subscribe("prices", "deleted")
        mq.subscribe("prices", "expired", lifetime="1m")
        mq.send("queue", "x")
        mq.publish("prices", "x")
        assert names_in_metrics(mq) == {"queue", "deleted", "expired"}
        mq.delete_queue("queue", discard_messages=True)
        mq.unsubscribe("prices", "deleted", discard_messages=True)
        clock.advance(60_000)
        assert mq.list_queues() == mq.list_subscriptions() == []
        assert names_in_metrics(mq) == {"queue"}
        mq.maintain()
        assert names_in_metrics(mq) == {"queue"}


def test_a_publisher_frees_the_counters_of_what_another_process_has_deleted(tmp_path):
    with (
        mqlite.open(tmp_path / "mq.db", synchronous="OFF") as broker,
        mqlite.open(tmp_path / "mq.db", synchronous="OFF") as publisher,
    ):
        broker.subscribe("prices", "audit")
        counted = publisher.core.store.meters.message_events.counted_queue_ids
        for round_ in range(8):
            names = [f"visitor-{round_}-{number}" for number in range(40)]
            for name in names:
                broker.subscribe("prices", name)
            publisher.publish("prices", "x")
            for name in names:
                broker.unsubscribe("prices", name, discard_messages=True)
            eventually(lambda: len(counted()) <= 150)
        [enqueued] = [
            each.count for each in publisher.observe().messages if each.event == "enqueued"
        ]
        assert enqueued == 8
