"""Access keys for named queues: every route of both APIs, and jobs and names that stay hidden."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

import mqlite
from broker.keying import AUTH, QUEUE, create
from broker.support import TOKEN, TOKENS, Api, Reply
from broker.test_mount import running
from mqlite.broker.app import Broker
from mqlite.broker.rest import contract as rest
from mqlite.broker.serve import asgi, serving
from mqlite.cli import main
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.engine.admin import keys
from mqlite.engine.ids import encode_row_uuid
from mqlite.errors import PermissionDenied
from mqlite.receiver.replies import send_replies
from mqlite.requests.activity import Heartbeat, ListWorkers
from mqlite.requests.receiving import CancelReceive
from mqlite.requests.settling import Reject, SettleBatch
from mqlite.requests.topics import CheckSubscription
from mqlite.types.activity import AttemptReport, RunningJob, TaskSample, WorkerReport
from mqlite.types.messages import MessageData
from mqlite.wire.contract import RPCS, Rpc
from support import libsql, postgres
from support.patience import PATIENCE_S

NAMES = ["orders", "billing.*", "events", "events/mine", "native"]
ALLOWED_OPERATIONS = {
    *("Send", "Schedule", "Cancel", "Publish", "Receive", "ReceiveDeferred", "CancelReceive"),
    *("Complete", "CompleteBatch", "Abandon", "Release", "ReleaseBatch", "Reject", "Defer"),
    *("Renew", "RenewBatch", "Peek", "Stats", "Failures", "ListAttempts", "Heartbeat"),
    *("WaitForMessages", "HasWork", "HasSuccessors", "CheckSubscription", "ListWorkers"),
    "SettleBatch",
}
ALLOWED_ENDPOINTS = {
    *("publish_message", "publish_messages", "get_subscriber", "claim_deliveries"),
    *("ack_delivery", "nack_delivery", "extend_lease", "snooze_delivery", "ack_deliveries"),
    *("nack_deliveries", "list_deliveries", "list_dead_letters", "list_delivery_errors"),
}
MINE = "/v1/topics/events/subscribers/mine"


class Shop:
    """A broker with the key's queues, and others whose names start with "secret"."""

    def __init__(self, mq: Embedded, url: str, client: mqlite.Client, token: str) -> None:
        self.mq, self.url, self.client, self.token = mq, url, client, token
        self.api = Api(url, token)
        for queue in ("orders", "billing.eu", "secret"):
            mq.create_queue(queue)
        for topic in ("events", "secret-topic"):
            body = {"name": topic, "subscribers": [{"name": "mine"}, {"name": "secret-sub"}]}
            assert Api(url).post_to("/v1/topics", body).status == 201
        mq.subscribe("events", "native")

    def v1(self, path: str, body: object = None) -> Reply:
        return self.api.request("POST", path, None if body is None else json.dumps(body))


def open_shop(database: str) -> Iterator[Shop]:
    with (
        mqlite.open(database, clock=ManualClock()) as mq,
        serving(mq, tokens=TOKENS, metrics=True) as url,
    ):
        token = create(mq, "send", "listen", queues=NAMES).token
        with mqlite.connect(url, token=token, clock=mq.clock) as client:
            yield Shop(mq, url, client, token)


@pytest.fixture(params=["file", "postgres", "libsql"])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        database = str(tmp_path / "mq.db")
        if request.param == "postgres":
            database = stack.enter_context(postgres.borrowed_schema(reuse=True))
        elif request.param == "libsql":
            database = stack.enter_context(libsql.sqlite_server(tmp_path / "mq.db")).url
        yield from open_shop(database)


@pytest.fixture(scope="module")
def shared() -> Iterator[Shop]:
    """For tests that do not depend on the store, or on the messages that others leave."""
    yield from open_shop(":memory:")


def naming(rpc: Rpc, name: str) -> dict[str, Any]:
    """Returns a request that has the name wherever it takes a queue or topic."""
    fields = {"queue": name, "topic": name, "name": name, "queues": [name]}
    body = {
        key: value for key, value in fields.items() if key in rpc.request_type.__struct_fields__
    }
    return {"worker": {"id": "w", "queues": [name]}} if rpc.request_type is Heartbeat else body


def assert_denied_alike(request: Callable[[str], Reply], existing: str) -> None:
    """Checks that a name is denied, and that the response is the same for a missing one."""
    found, missing = request(existing), request("missing")
    assert (found.status, missing.status) == (403, 403), found.raw
    assert found.raw.replace(existing.encode(), b"missing") == missing.raw


@pytest.mark.parametrize("rpc", RPCS, ids=lambda rpc: rpc.name)
@pytest.mark.costly
def test_every_operation_is_denied_or_limited_to_the_names(shared: Shop, rpc: Rpc) -> None:
    def request(name: str) -> Reply:
        return shared.api.post_to(rpc.path, naming(rpc, name))

    own = request("orders")
    assert b"secret" not in own.raw
    if rpc.name.endswith("/Subscribe"):  # It may only repeat a subscription, and this is a queue.
        assert (own.status, "cannot create or change" in own.json["message"]) == (403, True)
    elif rpc.name.split("/")[1] in ALLOWED_OPERATIONS:
        assert own.status in (200, 400, 404, 409), own.raw
        other = create(shared.mq, "listen" if rpc.permission == "send" else "send", queues=NAMES)
        assert Api(shared.url, other.token).post_to(rpc.path, naming(rpc, "orders")).status == 403
    else:
        assert (own.status, rpc.name in own.json["message"]) == (403, True)
    if rpc.request_type is not ListWorkers:  # which takes no name
        for existing in ("secret", "secret-topic", "events/secret-sub"):
            assert_denied_alike(request, existing)


@pytest.mark.parametrize("endpoint", rest.TABLE.endpoints, ids=lambda each: each.name)
def test_every_endpoint_is_denied_or_limited_to_the_names(shared: Shop, endpoint: Any) -> None:
    def request(topic: str, subscriber: str = "mine") -> Reply:
        path = endpoint.path.replace("{topic}", topic).replace("{subscriber}", subscriber)
        path = path.replace("{id}", encode_row_uuid("message", 10**6))
        body = "{}" if endpoint.request_type else None
        return shared.api.request(endpoint.method, f"/v1{path}?timeout=1ms", body)

    own = request("events")
    assert b"secret" not in own.raw
    if endpoint.name in ALLOWED_ENDPOINTS:
        assert own.status in (200, 202, 400, 404), own.raw
    else:
        assert (own.status, endpoint.name in own.json["detail"]) == (403, True)
    assert_denied_alike(request, "secret-topic")
    if "{subscriber}" in endpoint.path:
        assert_denied_alike(lambda name: request("events", name), "secret-sub")


@pytest.mark.parametrize("path", ["/v1/topics/{}/nothing", "/v1/topics/{}/subscribers/mine/claim"])
def test_a_wrong_path_or_method_reveals_no_topic(shared: Shop, path: str) -> None:
    assert_denied_alike(lambda name: shared.api.request("PUT", path.format(name)), "secret-topic")


def test_a_mounted_broker_applies_the_names(shared: Shop) -> None:
    app = Starlette(routes=[Mount("/mq", app=asgi(shared.mq, tokens=TOKENS))])
    with running(app) as url:
        api = Api(url, shared.token)
        statuses = [
            (
                api.post_to(f"/mq{QUEUE}Send", {"queue": name, "messages": [{}]}).status,
                api.post_to(f"/mq/v1/topics/{name}/messages", {"message": "m"}).status,
            )
            for name in ("events", "secret-topic")
        ]
    assert statuses == [(200, 202), (403, 403)]


def test_metrics_are_denied(shared: Shop) -> None:
    assert shared.api.request("GET", "/metrics").status == 403


def test_a_subscribers_name_reveals_neither_its_topic_nor_another_queue(shared: Shop) -> None:
    # The key has the name "mine", but the queue of that subscriber is "secret-topic/mine".
    api = Api(shared.url, create(shared.mq, "listen", queues=["mine"]).token)
    found, missing = (
        api.request("POST", f"/v1/topics/{topic}/subscribers/mine/claim?timeout=1ms")
        for topic in ("secret-topic", "missing")
    )
    assert (found.status, found.raw.replace(b"secret-topic", b"missing")) == (404, missing.raw)


@pytest.mark.parametrize("name", ["order", "orders2", "Orders", "billing", "xbilling.eu", "*", ""])
def test_only_a_trailing_star_matches_other_names(shared: Shop, name: str) -> None:
    assert shared.api.post("Stats", {"queue": name}).status == 403


def test_a_star_alone_allows_all_messages_and_nothing_else(shared: Shop) -> None:
    job = shared.mq.enqueue("secret")
    with mqlite.connect(
        shared.url, token=create(shared.mq, "send", "listen", queues=["*"]).token
    ) as mq:
        assert mq.send("secret") > 0
        for denied in (
            lambda: mq.attempts(job),
            lambda: mq.enqueue("orders"),
            lambda: mq.call("orders", timeout="1s"),
            lambda: mq.receive("w.celery.pidbox.0123abcd"),
        ):
            with pytest.raises(PermissionDenied, match=r"named queues|this key's queues"):
                denied()


def test_messages_are_sent_received_and_settled(shop: Shop) -> None:
    mq = shop.client
    mq.cancel("orders", mq.send("orders", delay="1h"))
    mq.send_batch("billing.eu", [*"abcde"])
    a, b, c, d, e = mq.receive("billing.eu", max_messages=5, wait="1s")
    a.renew()
    a.complete()
    b.abandon(error="boom")
    c.reject()
    d.defer()
    assert [each.ok for each in mq.release_batch("billing.eu", [e])] == [True]
    assert [each.error for each in mq.failures("billing.eu", b.seq_number)] == ["boom"]
    assert len(mq.attempts(queue="billing.eu", seq_number=b.seq_number)) == 1
    assert [each.text for each in mq.peek("billing.eu", expr='subject == ""')] == [*"bcde"]
    deferred = mq.receive_deferred("billing.eu", [d.seq_number])
    assert [each.ok for each in mq.complete_batch("billing.eu", deferred)] == [True]
    first, again = (mq.receive("billing.eu", attempt_id="x")[0].lease for _ in range(2))
    assert first == again
    mq.do(CancelReceive(queue="billing.eu", receive_attempt_id="x", repeated=True))
    assert len(mq.receive("billing.eu", max_messages=5, mode="receive_and_delete")) == 2
    assert mq.stats("billing.eu").total == 1


def test_a_topic_allows_sending_and_each_subscription_needs_its_own_name(shop: Shop) -> None:
    shop.client.publish("events", "a")
    assert shop.v1("/v1/topics/events/messages?wait_for=commit", {"message": "b"}).status == 200
    for subscriber in (MINE, "/v1/topics/events/subscribers/native"):
        a, b = shop.v1(f"{subscriber}/claim").json["data"]
        acked = shop.v1(
            f"{subscriber}/messages/{a['id']}/ack", {"receipt_token": a["receipt_token"]}
        )
        assert acked.status == 200
        item = {"message_id": b["id"], "receipt_token": b["receipt_token"]}
        [outcome] = shop.v1(f"{subscriber}/messages/batch/ack", [item]).json["data"]
        assert outcome["status"] == "processed"
    assert shop.v1("/v1/topics/events/subscribers/secret-sub/claim").status == 403
    assert shop.mq.stats("events/secret-sub").active == 2
    assert shop.client.do(CheckSubscription(topic="events", name="native")).exists


def test_no_error_names_a_subscription(shop: Shop) -> None:
    shop.mq.create_queue("events/secret-sub", kind="subscription", ordering_mode="group_fifo")
    replies = [
        shop.api.post("Send", {"queue": "events", "messages": [{}]}),
        shop.api.post_to(f"{QUEUE}Publish", {"topic": "events", "messages": [{}]}),
        shop.api.post_to(f"{QUEUE}Publish", {"topic": "events", "messages": [{}], "wait": False}),
        shop.v1("/v1/topics/events/messages", {"message": "m"}),
        shop.v1("/v1/topics/events/messages/batch?wait_for=commit", [{"message": "m"}]),
    ]
    for reply in replies:
        assert (reply.status, b"group_id" in reply.raw, b"secret" in reply.raw) == (
            400,
            True,
            False,
        )
    with pytest.raises(mqlite.NotFound, match=r"^queue 'billing\.ex' does not exist$"):
        shop.client.send("billing.ex")


@pytest.mark.parametrize("fields", [{"reply_to": "secret"}, {"properties": {"mqlite.parent": "j"}}])
def test_a_message_cannot_refer_to_another_queue_or_a_job(shared: Shop, fields: Any) -> None:
    mq = shared.client
    for send in (
        lambda: mq.send("orders", **fields),
        lambda: mq.send("orders", delay="1h", **fields),
        lambda: mq.send_batch("orders", ["fine", mqlite.message(**fields)]),
        lambda: mq.publish("events", **fields),
        lambda: mq.publish("events", wait=False, **fields),
    ):
        with pytest.raises(PermissionDenied, match=r"'secret'|'mqlite\.parent'"):
            send()
    message = {"message": "m", "headers": {"mqlite.parent": "j"}}
    assert shared.v1("/v1/topics/events/messages", message).status == 403


def test_a_denied_send_fails_alone_in_the_async_clients_batch(shared: Shop) -> None:
    async def run() -> list[Any]:
        async with await mqlite.connect_async(shared.url, token=shared.token) as mq:
            sends = [mq.send("orders", reply_to=name) for name in ("", "secret", "billing.eu")]
            return await asyncio.gather(*sends, return_exceptions=True)

    assert [type(each) for each in asyncio.run(run())] == [int, PermissionDenied, int]


def settlements(mq: mqlite.Client, queue: str, lease: tuple[int, str]) -> list[Callable[[], Any]]:
    report = AttemptReport(logs="forged")
    reject = Reject(seq_number=lease[0], lock_token=lease[1], attempt=report)
    return [
        lambda: mq.complete(queue, *lease, result="forged", attempt=report),
        lambda: mq.complete_batch(queue, [lease], results=["forged"], attempts=[report]),
        lambda: mq.abandon(queue, *lease, attempt=report),
        lambda: mq.release(queue, *lease),
        lambda: mq.release_batch(queue, [lease]),
        lambda: mq.reject(queue, *lease),
        lambda: mq.do(SettleBatch(queue=queue, rejects=[reject])),
        lambda: mq.defer(queue, *lease),
        lambda: mq.renew(queue, *lease),
        lambda: mq.failures(queue, lease[0]),
        lambda: mq.attempts(queue=queue, seq_number=lease[0]),
        lambda: mq.receive_deferred(queue, [lease[0]]),
        lambda: mq.cancel(queue, lease[0]),
    ]


def test_a_lease_of_another_queue_does_not_work_under_an_allowed_name(shop: Shop) -> None:
    job = shop.mq.enqueue("secret")
    [message] = shop.mq.receive("secret")
    for settle in settlements(shop.client, "orders", message.lease):
        with suppress(mqlite.LockLost, mqlite.NotFound):
            assert not any(each.ok for each in settle())
    path = f"{MINE}/messages/{encode_row_uuid('message', message.seq_number)}/ack"
    assert shop.v1(path, {"receipt_token": message.lock_token}).status == 404
    message.complete()
    assert [(each.outcome, each.logs) for each in shop.mq.attempts(job)] == [("completed", "")]


def test_a_job_in_an_allowed_queue_is_not_received_or_shown(shop: Shop) -> None:
    mq, queue = shop.client, "events/mine"
    job = shop.mq.enqueue(queue, "argument")
    shop.mq.send(queue, "plain")
    for denied in (
        lambda: mq.receive(queue),
        lambda: mq.receive(queue, max_messages=5, wait="1s"),
        lambda: mq.receive(queue, mode="receive_and_delete"),
        lambda: mq.peek(queue),
        lambda: mq.peek(queue, subject="no match"),
    ):
        with pytest.raises(PermissionDenied, match="cannot use jobs"):
            denied()
    assert shop.api.post("Receive", {"queue": queue}).status == 403  # without an attempt id
    assert shop.v1(f"{MINE}/claim").status == 403
    assert shop.api.request("GET", f"{MINE}/messages").status == 403
    assert [(each.state, each.delivery_count) for each in shop.mq.peek(queue)] == [
        ("active", 0)
    ] * 2
    assert shop.mq.get_job(job).state == "queued"
    assert shop.mq.receive(queue)[0].job_id == job.id


@pytest.mark.parametrize("message_id", ["", "A" * 36])
def test_a_job_in_an_allowed_queue_is_not_settled(shop: Shop, message_id: str) -> None:
    queue = "events/mine"
    job = shop.mq.enqueue(queue, message_id=message_id)
    [message] = shop.mq.receive(queue, attempt_id="guessed")
    for settle in settlements(shop.client, queue, message.lease):
        with pytest.raises(PermissionDenied, match="cannot use jobs"):
            settle()
    shop.client.do(CancelReceive(queue=queue, receive_attempt_id="guessed"))
    id_ = message_id or encode_row_uuid("message", message.seq_number)
    token = {"receipt_token": message.lock_token}
    for action in ("ack", "nack", "lease", "snooze"):
        assert shop.v1(f"{MINE}/messages/{id_}/{action}", token).status == 403
    for action in ("ack", "nack"):
        assert (
            shop.v1(f"{MINE}/messages/batch/{action}", [token | {"message_id": id_}]).status == 403
        )
    assert shop.api.request("GET", f"{MINE}/messages/{id_}/errors").status == 403
    assert shop.mq.get_job(job).state == "running"
    message.complete()
    with pytest.raises(PermissionDenied):
        shop.client.attempts(queue=queue, seq_number=message.seq_number)


def test_a_heartbeat_reports_only_on_the_keys_own_worker_and_messages(shop: Shop) -> None:
    shop.mq.do(Heartbeat(worker=WorkerReport(id="other", queues=["secret"])))
    own, foreign = shop.mq.send("orders"), shop.mq.send("secret")
    for denied in (
        Heartbeat(worker=WorkerReport(id="other", queues=["orders"]), stopped=True),
        Heartbeat(worker=WorkerReport(id="w"), samples=[TaskSample(queue="secret", failed=1)]),
        Heartbeat(worker=WorkerReport(id="w", running=[RunningJob(queue="secret", seq_number=1)])),
    ):
        with pytest.raises(PermissionDenied):
            shop.client.do(denied)
    running = [RunningJob(queue="orders", seq_number=seq) for seq in (own, foreign)]
    shop.client.do(Heartbeat(worker=WorkerReport(id="w", queues=["orders"], running=running)))
    listed = {each.id: (each.queues, each.running) for each in shop.mq.list_workers()}
    assert listed == {"other": (["secret"], []), "w": (["orders"], running[:1])}


def test_a_key_checks_the_health_of_its_own_workers_only(shop: Shop) -> None:
    health = ["health", "--host", "h", "--endpoint", shop.url, "--token", shop.token]
    shop.mq.do(Heartbeat(worker=WorkerReport(id="local", host="h", queues=["orders"])))
    with mqlite.connect(shop.url, token=create(shop.mq, "listen", queues=NAMES).token) as other:
        other.do(Heartbeat(worker=WorkerReport(id="other", host="h", queues=["orders"])))
    assert (shop.client.list_workers(), main(health)) == ([], 1)

    shop.client.do(Heartbeat(worker=WorkerReport(id="own", host="h", queues=["orders"])))
    assert ([each.id for each in shop.client.list_workers()], main(health)) == (["own"], 0)
    shop.mq.clock.advance(31_000)
    assert main(health) == 1


def test_a_key_is_listed_with_its_queues_and_revoked(shop: Shop) -> None:
    [key] = shop.mq.list_keys().keys
    plain = create(shop.mq, "send").key
    listed = {each.id: each.queues for each in shop.mq.list_keys(sort="created_desc").keys}
    assert listed == {key.id: tuple(NAMES), plain.id: None}
    with pytest.raises(mqlite.KeyConflict):
        shop.mq.create_key(plain.id, name="k", permissions=["send"], queues=["orders"])
    shop.mq.revoke_key(key.id)
    with pytest.raises(mqlite.Unauthenticated):
        shop.client.send("orders")


@pytest.mark.parametrize(
    ("permission", "queues", "cause"),
    [
        ("send", [], "must not be empty"),
        ("send", [""], "must not be empty"),
        ("send", "orders", "list of names|array"),
        ("send", [1], "text|str"),
        ("send", ["*.eu"], "only at its end"),
        ("send", ["a**"], "only at its end"),
        ("send", ["a\n"], "control characters"),
        ("send", [*map(str, range(101))], "at most 100"),
        ("manage", ["orders"], "manage"),
    ],
)
def test_invalid_queues_create_no_key(
    mq: Embedded, url: str, permission: Any, queues: Any, cause: str
) -> None:
    with mqlite.connect(url, token=TOKEN) as client:
        for handle in (mq, client):
            with pytest.raises(mqlite.InvalidArgument, match=cause):
                create(handle, permission, queues=queues)
    body = {"id": "0" * 32, "name": "k", "permissions": [permission], "queues": queues}
    assert Api(url).post_to(f"{AUTH}CreateKey", body).status == 400
    assert mq.list_keys().keys == []


def test_a_key_is_revoked_if_the_broker_ignores_its_queues(
    mq: Embedded, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_key = keys.create
    monkeypatch.setattr(keys, "create", lambda *arguments: create_key(*arguments[:4]))
    with mqlite.connect(url, token=TOKEN) as client, pytest.raises(mqlite.Unsupported):
        create(client, "send", queues=["orders"])
    assert [key.revoked_at_ms > 0 for key in mq.list_keys().keys] == [True]


def test_replies_to_another_queue_are_denied_once(
    shared: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    request = MessageData(reply_to="replies.elsewhere")
    claims: Any = [SimpleNamespace(message=request, reply=mqlite.message("r"))] * 3
    send_replies(shared.client, claims)
    assert caplog.text.count("cannot reply to 'replies.elsewhere'") == 1


SERVICE = """
import mqlite
workers = mqlite.Workers()

@workers.worker("orders")
def order(message):
    if message.text == "poison":
        raise ValueError("poison")
    return "done"

@workers.subscriber("events", "native")
def on_event(message):
    pass

@workers.worker("billing.eu", batch=5, batch_wait="10ms")
def bill(messages):
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--in-process", "--processes=1"])
def test_a_worker_runs_without_a_denied_request(
    flag: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses: set[int] = set()
    monkeypatch.setattr(
        Broker, "record_finished_request", lambda _, response, call: statuses.add(response.status)
    )
    (tmp_path / "service.py").write_text(SERVICE)
    with mqlite.open(tmp_path / "mq.db") as mq, serving(mq, tokens=TOKENS) as url:
        for queue in ("orders", "billing.eu", "billing.replies"):
            mq.create_queue(queue, max_delivery_count=1)
        mq.subscribe("events", "native", expr='subject == ""')  # differs from its declaration
        mq.send_batch("orders", [mqlite.message(reply_to="billing.replies"), "poison"])
        mq.send_batch("billing.eu", [mqlite.message(group_id="g")] * 2)
        token = create(mq, "send", "listen", queues=NAMES).token
        command = ["-m", "mqlite", "worker", "service:workers", "--until-empty", flag]
        worker = subprocess.run(
            [sys.executable, *command],
            cwd=tmp_path,
            env=os.environ | {"MQLITE_ENDPOINT": url, "MQLITE_TOKEN": token},
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        assert worker.returncode == 0, worker.stderr
        assert [each.json() for each in mq.peek("billing.replies")] == ["done"]
        assert (mq.stats("orders").dead_lettered, mq.stats("billing.eu").total) == (1, 0)
        assert [(each.succeeded, each.failed) for each in mq.task_stats("orders")] == [(1, 1)]
    assert statuses & {200, 403} == {200}


def test_a_dead_letter_of_a_failed_filter_shows_no_content(shop: Shop) -> None:
    shop.mq.subscribe("events", "native", expr="body_json.total > 100")
    fields = dict.fromkeys(("message_id", "group_id", "subject", "correlation_id"), "hidden")
    shop.mq.send("events", json={"total": "hidden"}, properties={"a": "hidden"}, **fields)
    [letter] = shop.client.peek("native")
    assert (letter.dead_letter_reason, letter.body) == ("FilterError", b"")
    replies = [shop.api.request("GET", "/v1/topics/events/subscribers/native/dlq")]
    for name, more in (
        ("Peek", {"explain": True, "body_bytes": 12}),
        ("Failures", {"seq_number": letter.seq_number}),
        ("ListAttempts", {"seq_number": letter.seq_number}),
    ):
        [path] = (rpc.path for rpc in RPCS if rpc.path.endswith(f"/{name}"))
        replies.append(shop.api.post_to(path, {"queue": "native"} | more))
    for reply in replies:
        assert reply.status == 200
        assert not any(word in reply.raw for word in (b"hidden", b"body_size", b"string >"))
    assert shop.client.peek("native", expr='body_text contains "hidden"') == []
    assert shop.client.peek("native", expr="body_json.total > 100").warning == ""
    by_id = shop.client.peek("native", message_id="hidden")
    assert (by_id, by_id.examined) == ([], 0)

    shop.mq.send("events", json={"total": 500})
    shop.client.receive("native")[0].reject(reason="FilterError")
    assert shop.client.peek("native")[-1].json() == {"total": 500}


def test_a_v1_replay_says_what_the_filter_has_decided(shop: Shop) -> None:
    shop.mq.subscribe("events", "native", expr="body_json.total > 100")
    admin = Api(shop.url)
    ids = []
    for total in ("500", "5", "many"):
        body = {"message": json.dumps({"total": total})}
        reply = admin.post_to("/v1/topics/events/messages?wait_for=commit", body)
        ids.append(json.loads(reply.raw)["data"]["message_id"])
    shop.mq.subscribe("events", "native", expr="float(body_json.total) > 100")
    reply = admin.post_to("/v1/topics/events/subscribers/native/dlq/replay", {"message_ids": ids})
    match, mismatch, failure = json.loads(reply.raw)["data"]
    assert match["status"] == "pending"
    assert "stays a dead letter" in mismatch["error"]
    assert "still fails" in failure["error"]
