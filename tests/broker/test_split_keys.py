"""Keys that send to some queues and listen to others."""

import json

import pytest

import mqlite
from broker.keying import AUTH, create
from broker.support import TOKEN, Api
from broker.test_queue_keys import shop as shop
from mqlite import InvalidArgument, PermissionDenied

LISTS = {"send_queues": ["orders", "events"], "listen_queues": ["billing.*", "events/mine"]}


@pytest.fixture
def client(shop):
    token = create(shop.mq, **LISTS).token
    shop.api = Api(shop.url, token)
    with mqlite.connect(shop.url, token=token, clock=shop.mq.clock) as client:
        yield client


def test_a_service_neither_consumes_its_output_nor_forges_its_input(shop, client):
    client.send("orders", "out", reply_to="billing.eu")
    client.send("orders", "out", reply_to="orders")
    shop.mq.send("billing.eu", "in")
    client.receive("billing.eu")[0].complete()
    for read in client.receive, client.peek, client.stats:
        with pytest.raises(PermissionDenied, match="queues for listen"):
            read("orders")
    with pytest.raises(PermissionDenied, match="queues for send"):
        client.send("billing.eu", "forged")
    with pytest.raises(PermissionDenied, match="queues for send"):
        client.cancel("billing.eu", shop.mq.send("billing.eu", "later", delay="1h"))
    with pytest.raises(PermissionDenied, match="'secret'"):
        client.send("orders", "out", reply_to="secret")
    with pytest.raises(PermissionDenied):
        client.update_message("orders", 1, body="changed")
    assert [shop.mq.stats(name).active for name in ("orders", "billing.eu")] == [2, 0]


def test_the_lists_apply_under_v1(shop, client):
    assert shop.v1("/v1/topics/events/messages", {"message": "x"}).status < 300
    assert shop.v1("/v1/topics/events/subscribers/mine/claim").status == 200
    swapped = {"send_queues": LISTS["listen_queues"], "listen_queues": LISTS["send_queues"]}
    shop.api = Api(shop.url, create(shop.mq, **swapped).token)
    assert shop.v1("/v1/topics/events/messages", {"message": "x"}).status == 403
    assert shop.v1("/v1/topics/events/subscribers/mine/claim").status == 403


@pytest.mark.parametrize("lists", [LISTS, {"listen_queues": ["orders"]}])
def test_a_listed_key_is_shown_no_narrower_and_can_be_passed_back_whole(shop, lists):
    fields = "permissions", "queues", "send_queues", "listen_queues"
    key = create(shop.mq, **lists).key
    assert key.queues == tuple(name for names in lists.values() for name in names)
    assert key.permissions == tuple(name.removesuffix("_queues") for name in lists)
    rights = {field: getattr(key, field) for field in fields}
    with mqlite.connect(shop.url, token=TOKEN) as admin:
        assert key in admin.list_keys().keys
        copy = admin.create_key("1" * 32, name="copy", **rights).key
    assert {field: getattr(copy, field) for field in fields} == rights
    body = json.dumps({"id": "2" * 32, "name": "copy", **rights})
    created = Api(shop.url).request("POST", f"{AUTH}CreateKey", body).json["key"]
    assert created["listen_queues"] == lists["listen_queues"]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"send_queues": [], "listen_queues": []}, "must not both be empty"),
        ({"send_queues": "orders"}, "must be a list"),
        ({"send_queues": ["a"], "permissions": ["send", "listen"]}, "replace permissions"),
        ({"send_queues": ["a"], "queues": ["a", "b"]}, "replace permissions"),
        *(
            ({"permissions": ["send"], "queues": [entry]}, "no queue or topic is named")
            for entry in ("a,b", " a", "send:a", "a=listen")
        ),
    ],
)
def test_likely_mistakes_create_no_key(fields, error):
    with mqlite.open(":memory:") as mq:
        with pytest.raises(InvalidArgument, match=error):
            mq.create_key("0" * 32, name="k", **fields)
        assert mq.list_keys().keys == []


def test_unusual_names_are_allowed_if_they_exist_or_name_no_right():
    with mqlite.open(":memory:") as mq:
        mq.create_queue("send:mail")
        names = ("send:mail", "send:*", "tenant:a", "resend:a", "a=b")
        assert create(mq, "send", queues=names).key.queues == names


def test_a_worker_that_cannot_store_its_subscribers_handler_does_not_start(shop):
    def build(token, **options):
        app = mqlite.App(shop.url, token=token)
        app.task(lambda job: None, name="alert")
        app.subscriber("placed", "billing", **options)(lambda message: None)
        return app

    def prepare(token, **options):
        app = build(token, **options)
        try:
            app.prepare()
        finally:
            app.close()

    token = create(shop.mq, "send", "listen").token
    prepare(TOKEN)
    with pytest.raises(PermissionDenied, match="may not store on_failure"):
        prepare(token, on_failure="alert")
    prepare(TOKEN, on_failure="alert")
    prepare(token, on_failure="alert")
    prepare(token)  # The earlier release can still start during the deploy.
