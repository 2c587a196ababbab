"""`update_queue`, and the subscriptions that handlers declare."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import mqlite
from contract.ways import Blocking
from mqlite import InvalidArgument, NameConflict, NotFound, QueueConfig, SubscriptionInfo
from support.patience import start


def config_of(mq, name):
    [config] = [queue.config for queue in mq.list_queues() if queue.name == name]
    return config


def prepare(mq, topic="orders", name="billing", **options):
    workers = mqlite.Workers()
    workers.subscriber(topic, name, **options)(lambda message: None)
    if isinstance(mq, Blocking):
        return mq.loop.start(workers.prepare(mq.inner)).result()
    return workers.prepare(mq)


@pytest.mark.parametrize("kind", ["queue", "subscription"])
def test_update_queue_changes_only_what_it_is_given(mq, kind):
    settings = {"ordering_mode": "strict_fifo", "dlq_max_count": None, "retry_jitter": 0.5}
    mq.create_queue("q", kind=kind, max_delivery_count=3, default_ttl="1h", **settings)
    before = config_of(mq, "q")
    mq.update_queue("q")
    mq.update_queue("q", lock_duration="1m", default_ttl=0, dlq_max_age=None)
    changes = {"lock_duration_ms": 60_000, "default_ttl_ms": 0, "dlq_max_age_ms": -1}
    assert config_of(mq, "q") == replace(before, **changes)


def test_update_queue_creates_nothing_and_applies_all_or_nothing(mq):
    mq.subscribe("orders", "billing")
    mq.update_queue("billing", retry_initial_delay="1m")
    before = mq.list_queues()
    with pytest.raises(NotFound, match="billing"):  # the hint
        mq.update_queue("biling", max_delivery_count=1)
    with pytest.raises(InvalidArgument, match="is a topic"):
        mq.update_queue("orders", max_delivery_count=1)
    with pytest.raises(InvalidArgument, match="retry_max_delay"):
        mq.update_queue("billing", max_delivery_count=1, retry_max_delay="1s")
    with pytest.raises(InvalidArgument, match="unknown setting 'kind'"):
        mq.update_queue("billing", kind="queue")
    assert mq.list_queues() == before


def test_concurrent_updates_of_different_settings_all_apply(mq):
    names = ("max_delivery_count", "dlq_max_count", "dlq_max_bytes")
    mq.create_queue("q")
    for value in range(20, 25):
        for update in [start(lambda n=n, v=value: mq.update_queue("q", **{n: v})) for n in names]:
            update.result()
        assert [getattr(config_of(mq, "q"), name) for name in names] == [value] * 3


def test_a_new_subscription_has_the_defaults_of_a_task(mq):
    assert prepare(mq, expr='subject == "a"', lock_duration="1m") is None
    assert mq.list_subscriptions() == [
        SubscriptionInfo(topic="orders", name="billing", expr='subject == "a"')
    ]
    assert config_of(mq, "billing") == QueueConfig(
        lock_duration_ms=60_000,
        max_delivery_count=10,
        max_counts="failures",
        retry_initial_delay_ms=2_000,
        retry_max_delay_ms=3_600_000,
        retry_jitter=0.25,
    )


def test_a_default_yields_to_a_declared_bound_of_the_retry_delay(mq):
    prepare(mq, name="slow", retry_initial_delay="2h")
    prepare(mq, name="fast", retry_max_delay="1s")
    assert config_of(mq, "slow").retry_max_delay_ms == 7_200_000
    assert config_of(mq, "fast").retry_initial_delay_ms == 1_000


def test_a_deploy_updates_the_filter_and_the_declared_settings_only(mq):
    prepare(mq, expr='subject == "a"', max_delivery_count=3, default_ttl="1d")
    mq.update_queue("billing", lock_duration="5m", max_delivery_count=7, retry_jitter=0)
    mq.pause_queue("billing")
    mq.publish("orders", "kept", subject="a")
    before = config_of(mq, "billing")
    prepare(mq, max_delivery_count=4, block_on_dead_letter=True)
    assert config_of(mq, "billing") == replace(
        before, max_delivery_count=4, block_on_dead_letter=True, default_ttl_ms=0
    )
    assert mq.list_subscriptions() == [SubscriptionInfo(topic="orders", name="billing")]
    assert (mq.list_queues()[0].paused, mq.stats("billing").total) == (True, 1)


def test_an_existing_subscription_gets_no_defaults(mq):
    mq.subscribe("orders", "billing")
    prepare(mq, retry_delay="1s")
    prepare(mq, retry_initial_delay=0)
    prepare(mq)
    assert config_of(mq, "billing") == QueueConfig(
        max_counts="failures", retry_max_delay_ms=3_600_000
    )


def test_concurrent_starts_create_one_subscription(mq):
    for each in [start(lambda: prepare(mq, max_delivery_count=3)) for _ in range(4)]:
        each.result()
    assert len(mq.list_subscriptions()) == 1
    assert config_of(mq, "billing").max_counts == "failures"


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"expr": "subject = 'a'"}, InvalidArgument, "(?s)subscriber 'billing'.*write =="),
        ({"retry_jitter": 2}, InvalidArgument, "retry_jitter"),
        ({"block_on_dead_letter": True, "dead_letter_on_expire": False}, InvalidArgument, "block"),
        ({"name": "plain"}, NameConflict, "is a queue"),
        ({"topic": "plain"}, NameConflict, "already names a queue"),
        ({"name": "other"}, NameConflict, "subscription of topic 'others'"),
    ],
)
def test_a_refused_declaration_leaves_nothing_behind(mq, options, error, text):
    mq.create_queue("plain")
    mq.subscribe("others", "other")
    before = mq.list_queues(), mq.list_topics()
    with pytest.raises(error, match=text):
        prepare(mq, **options)
    assert (mq.list_queues(), mq.list_topics()) == before


@pytest.mark.parametrize(
    ("expr", "hints"),
    [
        *(
            (expr, ["==", "&&", "int(...)"])
            for expr in (
                "region = 'eu'",
                "(subject = 'a')",
                "subject == 'a' AND group_id == 'b'",
                "subject <> 'a'",
                "subject like 'a%'",
                "subject IS NULL",
                "subject == NULL",
                "subject IN ('a', 'b')",
                "subject in ('a', 'b')",
                "NOT subject == 'a'",
            )
        ),
        ("properties.total > 100", ["int(...)"]),
        ("100 == properties['total']", ["int(...)"]),
    ],
)
def test_a_filter_in_the_style_of_sql_gets_a_hint(expr, hints):
    with mqlite.open(":memory:") as mq:
        with pytest.raises(InvalidArgument) as refused:
            mq.subscribe("orders", "billing", expr=expr)
        assert [hint for hint in hints if hint not in str(refused.value).splitlines()[-1]] == []
        assert "SQL" not in mq.test_filter("subject == )").error
