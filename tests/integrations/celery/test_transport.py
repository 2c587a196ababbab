"""The transport and the backend without a worker: kombu's API, settings and transactions."""

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
import sqlalchemy
from celery import chord
from celery.exceptions import ImproperlyConfigured
from kombu import Exchange, Queue
from kombu.exceptions import ChannelError
from sqlalchemy.orm import Session

import mqlite
from mqlite.integrations.celery import transaction
from mqlite.wire.celery import ExchangeBinding
from support import postgres
from support.patience import PATIENCE_S

from .conftest import until
from .tasks import make_app


def take(connection, queues, count, prefetch=1):
    """The next messages, acknowledged."""
    taken = []

    def on_message(message):
        taken.append(message)
        message.ack()

    with connection.Consumer(queues, on_message=on_message, prefetch_count=prefetch):
        while len(taken) < count:
            connection.drain_events(timeout=PATIENCE_S)
    return taken


@pytest.mark.parametrize(
    ("order", "expected"), [("high_first", [9, 5, 0]), ("low_first", [0, 5, 9])]
)
def test_priorities_order_a_queue(make_site, order, expected):
    site = make_site(broker_transport_options={"priority_order": order})
    for priority in (5, 0, 9):
        site.task("add").apply_async((1, 2), priority=priority)
    with site.app.connection() as connection:
        taken = take(connection, [Queue("celery")], 3)
    assert [message.properties["priority"] for message in taken] == expected


@pytest.mark.parametrize(("strategy", "expected"), [("round_robin", "bab"), ("priority", "bba")])
def test_the_queue_order_strategy_is_followed(make_site, strategy, expected):
    site = make_site(broker_transport_options={"queue_order_strategy": strategy})
    for queue in "abb":
        site.task("add").apply_async((1, 2), queue=queue)
    with site.app.connection() as connection:
        taken = take(connection, [Queue("b"), Queue("a")], 3)
    assert "".join(message.delivery_info["routing_key"] for message in taken) == expected


def test_prefetch_bounds_the_claims_and_closing_returns_them(make_site):
    site, taken = make_site(), []
    for _ in range(10):
        site.task("add").delay(1, 2)
    with site.app.connection() as connection:
        connection.Consumer([Queue("celery")], on_message=taken.append, prefetch_count=3).consume()
        for _ in range(3):
            connection.drain_events(timeout=PATIENCE_S)
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.05)
        assert site.mq.stats("celery").locked == 3
    assert [(m.state, m.delivery_count) for m in site.mq.peek("celery")] == [("active", 0)] * 10


@pytest.mark.slow
def test_prefetched_messages_are_released_when_tasks_become_slow(make_site):
    site, taken = make_site(), []
    site.mq.create_queue("q")
    site.mq.send_batch("q", [b"x"] * 2000)

    def on_message(message):
        taken.append(message)
        if len(taken) <= 1500:
            message.ack()

    with site.app.connection() as connection:
        connection.Consumer([Queue("q")], on_message=on_message, prefetch_count=4).consume()
        while len(taken) < 1504:
            connection.drain_events(timeout=PATIENCE_S)
        until(lambda: (site.mq.stats("q").locked, site.mq.stats("q").active) == (4, 496))


def test_a_command_is_handled_before_a_task_that_was_sent_after_it(make_site):
    site, order = make_site(), []
    with site.app.connection() as connection:
        tasks = connection.Consumer([Queue("celery")], on_message=lambda _: order.append("task"))
        tasks.consume()
        node = site.app.control.mailbox.Node("one@test", channel=connection.channel())
        node.listen(callback=lambda *_: order.append("command"))
        for _ in range(10):
            site.app.control.revoke("id")
            site.task("add").delay(1, 2)
            for _ in range(2):
                connection.drain_events(timeout=PATIENCE_S)
    assert order == ["command", "task"] * 10


def test_a_task_can_be_requeued_without_limit(make_site):
    site = make_site()
    site.task("add").delay(1, 2)
    with site.app.connection() as connection:
        for attempt in range(15):
            message = connection.default_channel.basic_get("celery")
            assert message.delivery_info["redelivered"] == (attempt > 0)
            message.requeue()


def test_a_consumer_creates_its_deleted_queue_again(make_site):
    site, taken = make_site(), []
    with site.app.connection() as connection:
        queue = Queue("q", Exchange("x"), "key")
        connection.Consumer([queue], callbacks=[lambda body, _: taken.append(body)]).consume()
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)
        site.mq.delete_queue("q")
        until(lambda: "q" in site.queues())
        connection.Producer().publish({"n": 1}, exchange="x", routing_key="key")
        connection.drain_events(timeout=PATIENCE_S)
    assert taken == [{"n": 1}]


@pytest.mark.realtime
def test_an_abandoned_temporary_queue_goes_unless_it_holds_tasks(make_site):
    site = make_site(broker_transport_options={"lease": 1})
    with site.app.connection() as connection:
        for name in ("empty", "direct"):
            Queue(name, auto_delete=True, expires=0.1)(connection).declare()
        for _ in range(40):  # more than one `peek` returns by default
            connection.Producer().publish({}, routing_key="direct")
        site.task("add").apply_async((1, 2), queue=Queue("direct", no_declare=True))
        with connection.Consumer([Queue("in-use", auto_delete=True)], on_message=print):
            until(lambda: "empty" not in site.queues())
            assert site.queues() == ["direct", "in-use"]


def test_declaring_keeps_a_queues_settings_and_a_consumer_applies_the_lease(make_site):
    site = make_site(broker_transport_options={"lease": "2m"})
    site.mq.create_queue("celery", max_delivery_count=3, dlq_max_count=7)
    site.task("add").delay(1, 2)
    with site.app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 1
        with pytest.raises(ChannelError, match="NOT_FOUND"):
            connection.default_channel.queue_declare("missing", passive=True)
        take(connection, [Queue("celery")], 1)
    [config] = [queue.config for queue in site.mq.list_queues()]
    assert config == mqlite.QueueConfig(
        lock_duration_ms=120_000, max_delivery_count=3, dlq_max_count=7, max_counts="failures"
    )


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("a.#", ["a", "a.b.c"], ["ab", "b.a"]),
        ("*.b", ["a.b"], ["b", "a.a.b"]),
        ("#.b.#.d", ["b.d", "a.b.b.c.d"], ["b", "d.b"]),
        ("#", ["", "a.b"], []),
    ],
)
def test_topic_patterns(pattern, matching, others):
    binding = ExchangeBinding("x", "topic", pattern, "q")
    assert [key for key in matching + others if binding.matches(key)] == matching


def test_results_expire_and_take_any_task_id(make_site):
    site = make_site(result_expires=3600)
    backend = site.app.backend
    for task_id in ("plain", "line\nbreak", "x" * 300):
        backend.mark_as_done(task_id, [task_id])
        assert site.app.AsyncResult(task_id).get(timeout=0) == [task_id]
    [stored] = site.mq.get_values([backend.get_key_for_task("plain")]).values()
    assert 3500_000 < stored.expires_at_ms - site.mq.clock.now() <= 3600_000
    site.app.AsyncResult("plain").forget()
    assert site.app.AsyncResult("plain").state == "PENDING"


def test_a_chord_part_that_runs_twice_counts_once(make_site):
    site = make_site()
    site.app.backend.set_chord_size("group", 2)
    for index in (1, 1, 0, 0):
        request = SimpleNamespace(
            id=f"part{index}", group="group", group_index=index, chord=site.task("total").s()
        )
        site.app.backend.on_chord_part_return(request, "SUCCESS", index * 10)
    [callback] = site.mq.peek("celery")
    assert (callback.subject, callback.json()[0]) == ("total", [[0, 10]])


@pytest.mark.parametrize("opened", [False, True])
@pytest.mark.parametrize("kind", ["file", "postgres"])
def test_tasks_are_sent_with_the_applications_transaction(make_site, kind, opened):
    site = make_site(kind)
    if opened:
        site.app.AsyncResult("opens the database").ready()
    connection = (
        sqlite3.connect(site.location) if kind == "file" else psycopg.connect(postgres.server())
    )
    with closing(connection):
        for end in (connection.rollback, connection.commit):
            connection.execute("BEGIN IMMEDIATE" if kind == "file" else "SELECT 1")
            with transaction(connection):
                site.task("add").delay(1, 2)
                chord([site.task("add").s(1, 2)] * 2, site.task("total").s()).delay()
                site.task("add").apply_async((1, 2), queue="sports")
            assert site.queues() == []
            end()
    until(lambda: site.queues() == ["celery", "sports"])
    assert (site.mq.stats("celery").total, site.mq.stats("sports").total) == (3, 1)


def test_a_sqlalchemy_session_sends_tasks(make_site):
    site = make_site()
    engine = sqlalchemy.create_engine(f"sqlite:///{site.location}")
    mqlite.configure(engine)
    with Session(engine) as session, session.begin():
        session.execute(sqlalchemy.text("CREATE TABLE orders (id)"))
        with transaction(session):
            result = site.task("add").delay(1, 2)
    engine.dispose()
    until(site.queues)
    assert [message.correlation_id for message in site.mq.peek("celery")] == [result.id]


def test_an_oversized_task_is_refused_by_name(make_site):
    site = make_site(broker_transport_options={"max_message_bytes": 1000})
    with pytest.raises(mqlite.MessageTooLarge, match="task 'total' is too large"):
        site.task("total").delay([0] * 1000)
    assert site.mq.stats("celery").total == 0


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("mqlite+mysql://host/jobs", "unsupported mqlite URL 'mysql': expected mqlite"),
        ("mqlite+sqlite://jobs.db", "must name a file"),
        ("mqlite+sqlite:///:memory:", "must name a file"),
        ("mqlite+sqlite:///jobs.db?timeout=3", "takes no query"),
        ("mqlite+https://", "the host is missing"),
    ],
)
def test_a_wrong_url_is_refused(url, cause):
    with make_app(url) as app:
        with pytest.raises(ImproperlyConfigured, match=cause):
            app.connection().connect()
        with pytest.raises(ImproperlyConfigured, match=cause):
            app.AsyncResult("id")


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"broker_transport_options": {"global_keyprefix": "a"}}, "'global_keyprefix'; give each"),
        ({"broker_transport_options": {"lease": "soon"}}, "lease"),
        ({"broker_transport_options": {"priority_order": "up"}}, "must be 'high_first' or"),
        ({"result_backend_transport_options": {"leas": 1}}, "support 'leas'"),
        ({"task_queues": [Queue("celery", max_length=5)]}, "'x-max-length'"),
        ({"task_queues": [Queue("celery", Exchange("x", "headers"))]}, "the type 'headers'"),
    ],
)
def test_an_unsupported_option_is_refused(make_site, settings, cause):
    with pytest.raises(ImproperlyConfigured, match=cause):
        make_site(**settings).task("add").delay(1, 2)


@pytest.mark.parametrize(
    "url",
    [
        "mqlite+https://hunter22@mq.invalid",
        "mqlite+https://:hunter22@mq.invalid",
        "mqlite://hunter22@mq.invalid",
        "mqlite+postgresql://app:hunter22@db.invalid/jobs",
        "mqlite+postgresql://app:x/y?@hunter22@db.invalid/jobs",
        "mqlite+postgresql://db.invalid/jobs?user=app&password=hunter22",
    ],
)
def test_secrets_are_hidden_from_what_celery_shows(url):
    with make_app(url) as app:
        connection = app.connection().clone()
        stats = {name: value for name, value in connection.info().items() if name != "password"}
        shown = [connection.as_uri(), connection, stats, app.backend.as_uri(), app.bugreport()]
        assert "hunter22" not in repr(shown)
        assert connection.as_uri(include_password=True) == url


@pytest.mark.parametrize("after", ["encode", "decode"])
@pytest.mark.parametrize("state", ["RETRY", "FAILURE"])
def test_a_late_state_never_replaces_a_success(make_site, monkeypatch, state, after):
    app = make_site().app
    slow = app._get_backend()
    app.backend.store_result("id", None, "STARTED")
    calls, original = [], getattr(slow, after)

    def overtaken(value):
        calls.append(value)
        if len(calls) == {"encode": 1, "decode": 2}[after]:  # after a read of the old state
            app.backend.store_result("id", 2, "SUCCESS")
        return original(value)

    monkeypatch.setattr(slow, after, overtaken)
    slow.store_result("id", KeyError("late"), state)
    result = app.AsyncResult("id")
    assert (result.state, result.result) == ("SUCCESS", 2)


def test_a_queue_with_a_countdown_task_is_not_deleted_as_empty(make_site):
    site = make_site()
    site.task("add").apply_async((1, 2), countdown=3600)
    with site.app.connection() as connection:
        queue = Queue("celery").bind(connection)
        queue.delete(if_empty=True)
        assert site.mq.stats("celery").scheduled == 1
        queue.purge()
        queue.delete(if_empty=True)
    with pytest.raises(mqlite.NotFound):
        site.mq.stats("celery")
