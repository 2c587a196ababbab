"""What keys without `manage` may do to Celery's results, routes and workers."""

import json
from contextlib import ExitStack
from itertools import product

import pytest
from celery import chord, group
from kombu import Exchange, Queue

import mqlite
from mqlite import PermissionDenied
from mqlite.broker.celery_routes import _may_overlap
from mqlite.integrations.celery.heartbeats import _heartbeat_key
from mqlite.wire.celery import ExchangeBinding
from support.patience import PATIENCE_S

from .conftest import TOKEN
from .tasks import make_app

ROUTES = "kombu/routing"
FORGED = json.dumps({"status": "SUCCESS", "result": "forged"})
PREFIXES = [
    *(None, "shop", "shop:", "a/b.", "ü-", "x" * 300, "tab\t"),
    *("chord-unlock-", "celery-task-meta-", "celery-taskset-meta-"),
]


class Keyed:
    """Clients and Celery applications with access keys, on one broker."""

    def __init__(self, site, stack, settings):
        self.site, self.mq, self._stack, self._settings = site, site.mq, stack, settings

    def _url(self, permissions):
        key = self.mq.create_key(mqlite.generate_key_id(), name="k", permissions=permissions)
        return self.site.url.replace(TOKEN, key.token)

    def client(self, *permissions):
        url = self._url(permissions).replace("mqlite+http", "mqlite")
        return self._stack.enter_context(mqlite.connect(url))

    def app(self, *permissions):
        return self._stack.enter_context(make_app(self._url(permissions), **self._settings))

    def declare(self, app, queue):
        with app.connection_for_write() as connection:
            queue(connection.default_channel).declare()

    def routes(self):
        stored = self.mq.get_values([ROUTES])[ROUTES]
        return json.loads(stored.data), stored.version


@pytest.fixture
def keyed(make_site):
    def make(prefix=None):
        options = {"global_keyprefix": prefix} if prefix else {}
        settings = {"result_backend_transport_options": options}
        return Keyed(make_site("http", **settings), stack, settings)

    with ExitStack() as stack:
        yield make


@pytest.mark.parametrize("prefix", PREFIXES, ids=lambda prefix: repr(prefix)[:24])
@pytest.mark.costly
def test_only_workers_write_results_and_producers_forget_them(keyed, prefix):
    broker = keyed(prefix)
    backend, listener = broker.site.app.backend, broker.client("listen")
    weak = [listener, broker.client("send"), broker.client("send", "listen")]
    producer = broker.app("send").backend
    for id_ in ("plain", "chord-unlock-1", "a-celery-taskset-meta-1", "long" * 80):
        key, parts = backend.get_key_for_task(id_), backend.get_key_for_chord(id_)
        for client in weak:
            with pytest.raises(PermissionDenied, match="manage"):
                client.set_value(key, FORGED)
            with pytest.raises(PermissionDenied, match="manage"):
                client.append_item(parts, '[0, "id", "SUCCESS", "forged"]')
        backend.store_result(id_, "own", "SUCCESS")
        for client, data in product(weak, (FORGED, "3", '{"result": []}', "")):
            with pytest.raises(PermissionDenied):
                client.set_value(key, data)
        for client in weak:
            with pytest.raises(PermissionDenied):
                client.append_item(key, "", ttl="1ms")
        for each in (key, parts, backend.get_key_for_group(id_)):
            with pytest.raises(PermissionDenied):
                listener.delete_values(["mine", each])
            with pytest.raises(PermissionDenied):
                listener.set_value(each, "3")
        assert producer.get_task_meta(id_, cache=False)["result"] == "own"
        producer.set_chord_size(id_, 2)
        producer.save_group(id_, producer.app.GroupResult(id_, []))
        assert backend.restore_group(id_, cache=False).id == id_
        producer.delete_group(id_)
        producer.forget(id_)
        assert backend.get_task_meta(id_, cache=False)["status"] == "PENDING"


def test_values_of_users_stay_open_to_both_permissions(keyed):
    broker = keyed()
    names = ("result/1", "celery", "celery-1", "kombu/mine", "kombu/routing2", "mychord-unlock-1")
    for client, key in product((broker.client("send"), broker.client("listen")), names):
        client.set_value(key, FORGED)
        assert client.append_item(key, "x") == 1
        client.delete_values([key])
    assert broker.mq.get_values(names) == {}


def test_a_producer_only_adds_bindings_that_copy_no_messages(keyed):
    broker, events = keyed(), Exchange("events", type="topic")
    broker.declare(broker.site.app, Queue("payments", events, "order.*"))
    broker.declare(broker.site.app, Queue("replies", Exchange("r"), "r", expires=60))
    sender, listener = broker.client("send"), broker.client("listen")
    routes, version = before = broker.routes()

    def adding(*binding):
        return routes | {"bindings": [*routes["bindings"], binding]}

    harmless = adding("events", "topic", "user.*", "users")
    for changed in (
        {},
        [],
        routes | {"bindings": harmless["bindings"][1:]},
        harmless | {"temporary": []},
        harmless | {"temporary": ["replies", "payments"]},
        adding("events", "topic", "#", "copies"),
        adding("events", "direct", "order.paid", "copies"),
        adding("events", "fanout", "", "copies"),
        adding("other", "direct", "x" * 600_000, "large"),
    ):
        with pytest.raises(PermissionDenied, match="manage"):
            sender.set_value(ROUTES, json.dumps(changed), if_version=version)
    for refused in (
        lambda: sender.set_value(ROUTES, json.dumps(harmless), ttl="1ms"),
        lambda: sender.set_value(ROUTES, b"\xff"),
        lambda: sender.append_item(ROUTES, "", ttl="1ms"),
        lambda: sender.delete_values([ROUTES]),
        lambda: listener.set_value(ROUTES, json.dumps(harmless), if_version=version),
        lambda: listener.delete_values([ROUTES]),
    ):
        with pytest.raises(PermissionDenied):
            refused()
    with pytest.raises(mqlite.VersionConflict):
        sender.set_value(ROUTES, json.dumps(harmless), if_version=version - 1)
    assert broker.routes() == before

    broker.mq.create_queue("users")
    producer = broker.app("send")
    producer.send_task("greet", queue=Queue("users", events, "user.*"), routing_key="user.new")
    assert [broker.mq.stats(name).total for name in ("users", "payments")] == [1, 0]


def test_bindings_that_share_a_routing_key_are_taken_for_overlapping():
    def texts(words):
        return [".".join(each) for size in (1, 2, 3) for each in product(words, repeat=size)]

    keys = texts("ab")
    bindings = [ExchangeBinding("e", "topic", pattern, "q") for pattern in texts("ab*#")]
    matched = {each: {*filter(each.matches, keys)} for each in bindings}
    for one, other in product(bindings, repeat=2):
        if matched[one] & matched[other]:
            assert _may_overlap(one, other), (one, other)
        elif "#" not in one.pattern + other.pattern:
            assert not _may_overlap(one, other), (one, other)


def test_a_producer_cannot_have_a_queue_deleted(keyed):
    broker = keyed()
    producer = broker.app("send")
    broker.declare(broker.site.app, Queue("brief", expires=3600))
    broker.mq.create_queue("lasting")
    for name in ("brief", "lasting"):
        producer.send_task("add", queue=Queue(name, Exchange(name), name, expires=7200))
        assert broker.mq.stats(name).total == 1
    assert broker.routes()[0]["temporary"] == ["brief"]
    mark, sender = _heartbeat_key("brief"), broker.client("send")
    before = broker.mq.get_values([mark])
    assert before[mark].expires_at_ms > broker.mq.clock.now() + 3_600_000
    sender.set_value(mark, b"", ttl="1ms")
    for refused in (
        lambda: sender.set_value(mark, b""),
        lambda: sender.delete_values([mark]),
        lambda: broker.client("listen").set_value(mark, b"", ttl="1ms"),
    ):
        with pytest.raises(PermissionDenied):
            refused()
    assert broker.mq.get_values([mark]) == before


def test_a_producer_revokes_but_sends_no_other_command(keyed):
    broker, queue = keyed(), "one@test.celery.pidbox.0123abcd"
    broker.declare(broker.site.app, Queue(queue, Exchange("celery.pidbox", type="fanout")))
    producer, sender = broker.app("send"), broker.client("send")
    producer.control.revoke("id")
    with pytest.raises(PermissionDenied, match="manage"):
        producer.control.shutdown()
    [revoke] = broker.mq.peek(queue)
    fields = {"content_type": revoke.content_type, "properties": revoke.properties}
    shutdown = revoke.body.replace(b"revoke", b"shutdown")
    recoded = {"kombu": revoke.properties["kombu"].replace("utf-8", "utf-7")}
    for refused in (
        lambda: sender.send(queue, shutdown, **fields),
        lambda: sender.send(queue, shutdown, delay="1m", **fields),
        lambda: sender.enqueue(queue, shutdown, **fields),
        lambda: sender.send(queue, shutdown, content_type=revoke.content_type),
        lambda: sender.send(queue, revoke.body, **fields | {"properties": recoded}),
    ):
        with pytest.raises(PermissionDenied):
            refused()
    broker.site.app.control.shutdown()
    assert broker.mq.stats(queue).total == 2


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["shop", "x" * 300], ids=["short", "long"])
def test_a_producer_sends_chords_to_a_worker(keyed, prefix):
    broker = keyed(prefix)
    broker.site.worker("--pool", "solo", "-Q", "celery")
    producer = broker.app("send")
    add, total = producer.tasks["add"], producer.tasks["total"]
    flat = chord([add.s(1, 2), add.s(3, 4)], total.s(), app=producer).delay()
    assert flat.get(timeout=PATIENCE_S) == 10
    header = [add.s(0, 1) | group(add.s(1), add.s(2)), add.s([4], [5])]
    nested = chord(header, add.s([]), app=producer).delay()
    assert nested.get(timeout=PATIENCE_S) == [[2, 3], [4, 5]]
    flat.forget()
    assert producer.AsyncResult(flat.id).state == "PENDING"


def test_a_producer_pings_but_reads_no_tasks(keyed):
    broker = keyed()
    broker.site.task("add").delay(1, 2)
    with broker.app("send").connection_for_read() as connection:
        assert connection.default_channel.client.ping() is True
        with pytest.raises(PermissionDenied, match="listen"):
            connection.default_channel.client.lindex("celery", -1)
    with broker.app("listen").connection_for_read() as connection:
        assert connection.default_channel.client.lindex("celery", -1)
