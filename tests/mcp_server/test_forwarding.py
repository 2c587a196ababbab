"""The request that each tool sends to the broker, and how it returns the response."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from client import peer as peers, stub as stubs
from client.stub import NO_PATH, StubBroker
from mqlite.mcp.tools import TOOLS
from mqlite.wire.contract import RetrySafety

from .support import EXAMPLES, NOT_SENT, TOKEN, Agent

ROUTES = {
    "observe": "AdminService/Observe",
    "list_stats": "AdminService/ListStats",
    "list_queues": "AdminService/ListQueues",
    "create_queue": "AdminService/CreateQueue",
    "delete_queue": "AdminService/DeleteQueue",
    "subscribe": "AdminService/Subscribe",
    "list_subscriptions": "AdminService/ListSubscriptionsPage",
    "delete_subscription": "AdminService/DeleteSubscription",
    "send": "QueueService/Send",
    "receive": "QueueService/Receive",
    "complete": "QueueService/Complete",
    "abandon": "QueueService/Abandon",
    "reject": "QueueService/Reject",
    "renew": "QueueService/Renew",
    "defer": "QueueService/Defer",
    "receive_deferred": "QueueService/ReceiveDeferred",
    "peek": "QueueService/Peek",
    "failures": "QueueService/Failures",
    "stats": "QueueService/Stats",
    "update_message": "AdminService/UpdateMessage",
    "redrive": "AdminService/Redrive",
    "purge": "AdminService/Purge",
    "enqueue": "QueueService/Enqueue",
    "get_job": "QueueService/GetJob",
    "list_jobs": "QueueService/ListJobs",
    "find_jobs": "QueueService/FindJobs",
    "retry_job": "AdminService/RetryJob",
    "cancel_job": "QueueService/CancelJob",
    "list_steps": "QueueService/ListSteps",
    "list_children": "QueueService/ListChildren",
    "signal_job": "QueueService/SignalJob",
    "list_workers": "AdminService/ListWorkers",
    "drain_worker": "AdminService/DrainWorker",
    "list_attempts": "QueueService/ListAttempts",
    "list_failure_groups": "QueueService/ListFailureGroups",
    "list_task_stats": "AdminService/ListTaskStats",
    "bulk_step": "AdminService/BulkStep",
    "create_key": "AuthService/CreateKey",
    "list_keys": "AuthService/ListKeys",
    "revoke_key": "AuthService/RevokeKey",
}
LEASE = {"queue": "q", "seq_number": 5, "lock_token": "t"}
REQUESTS: dict[str, dict[str, Any]] = {
    **EXAMPLES,
    "update_message": EXAMPLES["update_message"] | {"body": "bmV3"},
    "create_queue": {
        "name": "q",
        "config": {"kind": "queue"},
        "defaults": {"max_counts": "failures"},
    },
    "subscribe": {
        "topic": "t",
        "name": "s",
        "filter": {"expr": "true"},
        "ttl_ms": 5,
        "defaults": {"max_counts": "failures"},
    },
    "send": {
        "queue": "q",
        "messages": [{"body": "aGVsbG8=", "message_id": "m1", "group_id": "g1"}],
    },
    "list_attempts": {**EXAMPLES["list_attempts"], "uncounted": True},
    "list_children": {"id": "a", "name": "n", "offset": 2, "limit": 3},
    "signal_job": {"id": "a", "name": "n", "value": [1]},
    "reject": {**LEASE, "dead_letter_reason": "bad"},
    "complete": {**LEASE, "result": [1]},
    "enqueue": {
        "jobs": [
            {
                "queue": "q",
                "id": "b",
                "delay_ms": 5,
                "unique": "u",
                "after": ["a"],
                "message": {"body": "aGVsbG8=", "subject": "s", "group_id": "g1"},
            }
        ]
    },
}


@pytest.mark.parametrize("tool", EXAMPLES)
def test_each_tool_sends_the_expected_request(
    stub: StubBroker, stub_agent: Agent, tool: str
) -> None:
    assert stub_agent.ok(tool, **EXAMPLES[tool]) is not None
    assert stub.last == (f"/mqlite.v1.{ROUTES[tool]}", f"Bearer {TOKEN}", REQUESTS[tool])


@pytest.mark.parametrize(
    ("tool", "argument"),
    [
        (tool.name, argument.name)
        for tool in TOOLS
        for argument in tool.arguments
        if not argument.required and argument.name not in {"all", *NOT_SENT}
    ],
)
def test_omitted_arguments_are_not_sent(
    stub: StubBroker, stub_agent: Agent, tool: str, argument: str
) -> None:
    if (tool, argument) == ("purge", "max"):
        stub_agent.ok("purge", queue="q", all=True)
        assert stub.last.body == {"queue": "q"}
        return
    some = {name: value for name, value in EXAMPLES[tool].items() if name != argument}
    stub_agent.ok(tool, **some)
    less = stub.last.body
    stub_agent.ok(tool, **EXAMPLES[tool])
    assert less != stub.last.body


def test_purge_may_say_that_it_is_not_for_all(stub: StubBroker, stub_agent: Agent) -> None:
    stub_agent.ok("purge", queue="q", all=False, max=2)
    assert stub.last.body == {"queue": "q", "max": 2}


def test_a_body_is_sent_as_utf8(stub: StubBroker, stub_agent: Agent) -> None:
    stub_agent.ok("send", queue="q", body="größer €")
    assert stub.last.body == {"queue": "q", "messages": [{"body": "Z3LDtsOfZXIg4oKs"}]}


def test_without_a_token_no_credential_is_sent(stub: StubBroker) -> None:
    Agent(stub.url, "").ok("stats", queue="q")
    assert stub.last.token is None


def test_the_response_of_the_broker_is_passed_on_byte_for_byte(
    stub: StubBroker, stub_agent: Agent
) -> None:
    raw = b'{"queue" :"q", "more": "\\u20ac", "n": 12345678901234567890}\n'
    stub.behaviour = lambda *_: (200, raw)
    assert stub_agent.call("stats", queue="q") == (False, raw.decode())


def test_an_unknown_tool_is_refused(stub: StubBroker, stub_agent: Agent) -> None:
    answer = stub_agent.call("drop_queue", name="q")
    assert answer.code == "invalid_argument"
    assert "'drop_queue'" in answer.text
    assert stub.requests == []


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (400, "invalid_argument"),
        (401, "unauthenticated"),
        (403, "permission_denied"),
        (404, "not_found"),
        (409, "lock_lost"),
        (409, "a_code_of_tomorrow"),
        (413, "message_too_large"),
        (500, "internal"),
        (503, "unavailable"),
    ],
)
def test_an_error_response_is_passed_on_with_its_code(
    stub: StubBroker, stub_agent: Agent, status: int, code: str
) -> None:
    raw = b'{"code":"%s","message":"so it is"}' % code.encode()
    stub.behaviour = lambda *_: (status, raw + b"\n")
    answer = stub_agent.call("complete", **LEASE)
    assert answer == (True, f"error: {code}: HTTP status {status} {raw.decode()}")


@pytest.mark.parametrize("tool", EXAMPLES)
def test_an_operation_that_the_broker_lacks(stub: StubBroker, stub_agent: Agent, tool: str) -> None:
    stub.behaviour = lambda *_: (404, NO_PATH)
    answer = stub_agent.call(tool, **EXAMPLES[tool])
    assert answer.code == "unsupported"
    assert NO_PATH["message"] in answer.text


@pytest.mark.parametrize(
    ("status", "page"),
    [
        (200, b"<html>welcome</html>"),
        (200, b"[1]"),
        (200, b'{"a": "\xff"}'),
        (301, b"moved"),
        (404, b"<html>not here</html>"),
        (404, b"{}"),
        (404, b"null"),
        (404, b'{"code":"no code","message":""}'),
    ],
)
def test_an_endpoint_that_is_no_broker_is_reported_with_its_response(
    stub: StubBroker, stub_agent: Agent, status: int, page: bytes
) -> None:
    stub.behaviour = lambda *_: (status, page)
    answer = stub_agent.call("stats", queue="q")
    assert answer.code == "internal"
    assert "MQLITE_ENDPOINT" in answer.text
    assert f"HTTP status {status} {page.decode(errors='replace')}" in answer.text


@pytest.mark.parametrize("tool", ["stats", "create_queue"])
@pytest.mark.parametrize("status", [200, 400])
def test_a_response_nested_too_deeply_is_a_short_internal_error(
    stub: StubBroker, stub_agent: Agent, status: int, tool: str
) -> None:
    depth = 2_000_000  # since Python 3.14 only the size of the stack limits it
    stub.behaviour = lambda *_: (status, b'{"queues":' + b"[" * depth + b"]" * depth + b"}")
    answer = stub_agent.call(tool, **EXAMPLES[tool])
    assert answer.code == "internal"
    assert len(answer.text) < 5000


def test_a_large_malformed_queue_list_is_truncated(stub: StubBroker, stub_agent: Agent) -> None:
    stub.behaviour = lambda *_: (200, {"x": "y" * 100_000})
    assert len(stub_agent.call("create_queue", name="q").text) < 5000


def test_a_long_page_is_cut(stub: StubBroker, stub_agent: Agent) -> None:
    stub.behaviour = lambda *_: (404, b"x" * 1_000_000)
    assert len(stub_agent.call("stats", queue="q").text) < 5000


READERS = [tool.name for tool in TOOLS if tool.rpc.safety is RetrySafety.READ]
WRITERS = [tool.name for tool in TOOLS if tool.name not in {*READERS, "create_queue"}]


@pytest.mark.parametrize("tool", READERS)
def test_a_gateway_that_fails_a_read(stub: StubBroker, stub_agent: Agent, tool: str) -> None:
    stub.behaviour = lambda *_: (502, b"bad gateway")
    answer = stub_agent.call(tool, **EXAMPLES[tool])
    assert answer.code == "unavailable"
    assert "HTTP status 502 bad gateway" in answer.text


@pytest.mark.parametrize("tool", WRITERS)
def test_a_gateway_that_fails_a_write(stub: StubBroker, stub_agent: Agent, tool: str) -> None:
    stub.behaviour = lambda *_: (502, b"bad gateway")
    answer = stub_agent.call(tool, **EXAMPLES[tool])
    assert answer.code == "outcome_unknown"
    assert len(stub.requests) == 1, "nothing is sent twice"


@pytest.mark.parametrize(
    "answer",
    [b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n{}" % 10**20, b"x" * 60_000 + b"\r\n"],
    ids=["a length that no memory has", "a long line"],
)
def test_a_response_that_is_not_http_is_a_short_unknown_outcome_error(answer: bytes) -> None:
    with peers.scripted(lambda peer: peer.serve(answer).close()) as peer:
        failed = Agent(peer.url).call("send", queue="q", body="")
    assert failed.code == "outcome_unknown"
    assert len(failed.text) < 5000


def test_a_failed_creation_reports_the_key_id(stub: StubBroker, stub_agent: Agent) -> None:
    stub.behaviour = lambda *_: (502, b"bad gateway")
    answer = stub_agent.call("create_key", **EXAMPLES["create_key"])
    assert answer.code == "outcome_unknown"
    assert answer.text.endswith(f"; key id {EXAMPLES['create_key']['id']}")
    assert answer.text.count("error:") == 1


def test_an_invalid_key_id_is_not_echoed(stub: StubBroker, stub_agent: Agent) -> None:
    stub.behaviour = lambda *_: (400, {"code": "invalid_argument", "message": "id is bad"})
    answer = stub_agent.call("create_key", **{**EXAMPLES["create_key"], "id": "mqk_secret"})
    assert answer.code == "invalid_argument"
    assert "mqk_secret" not in answer.text


def test_create_queue_lists_the_queues_first(stub: StubBroker, stub_agent: Agent) -> None:
    stub_agent.ok("create_queue", name="q")
    assert stub.methods == ["ListQueues", "CreateQueue"]


def test_create_queue_leaves_an_existing_queue_alone(stub: StubBroker, stub_agent: Agent) -> None:
    stub.behaviour = lambda *_: (200, {"queues": [{"name": "q", "kind": "queue"}]})
    assert stub_agent.ok("create_queue", name="q") == {}
    assert stub.methods == ["ListQueues"]


def go_broker(**listings: tuple[int, Any]) -> stubs.Behaviour:
    """Returns a broker that refuses `defaults`, and has these responses by method."""
    refusal = {"code": "invalid_argument", "message": 'json: unknown field "defaults"'}
    return lambda method, body: (
        (400, refusal) if "defaults" in body else listings.get(method, (200, {}))
    )


@pytest.mark.parametrize("queues", [[], [{"name": "q", "kind": "queue", "state": "deleting"}]])
def test_the_go_broker_is_asked_to_create_a_missing_queue(
    stub: StubBroker, stub_agent: Agent, queues: list[Any]
) -> None:
    stub.behaviour = go_broker(ListQueues=(200, {"queues": queues}))
    stub_agent.ok("create_queue", name="q")
    assert (stub.last.method, stub.last.body) == (
        "CreateQueue",
        {"name": "q", "config": {"kind": "queue"}},
    )


def test_the_go_broker_keeps_a_filter_that_subscribe_omits(
    stub: StubBroker, stub_agent: Agent
) -> None:
    listing = {"subscriptions": [{"topic": "t", "name": "s", "expr": "true"}]}
    stub.behaviour = go_broker(
        ListSubscriptionsPage=(404, NO_PATH), ListSubscriptions=(200, listing)
    )
    assert stub_agent.call("subscribe", topic="t", name="s").code == "invalid_argument"
    assert stub.methods == ["Subscribe", "ListSubscriptionsPage", "ListSubscriptions"]
    stub_agent.ok("subscribe", topic="t", name="s", expr="")
    assert stub.last.method == "Subscribe"


def test_a_key_that_cannot_list_subscribes_on_the_go_broker(
    stub: StubBroker, stub_agent: Agent
) -> None:
    stub.behaviour = go_broker(ListSubscriptionsPage=(403, {"code": "permission_denied"}))
    stub_agent.ok("subscribe", topic="t", name="s")
    assert (stub.last.method, stub.last.body) == ("Subscribe", {"topic": "t", "name": "s"})


@pytest.mark.parametrize(
    ("tool", "page", "code"),
    [
        ("complete", {"status": "maintenance"}, "outcome_unknown"),
        ("send", b'{"seq_numbers":[1', "outcome_unknown"),
        ("receive", {"messages": [{"seq_number": 1}] * 2}, "outcome_unknown"),
        ("stats", {"status": "maintenance"}, "unavailable"),
    ],
)
def test_a_page_with_status_200_is_no_result(
    stub: StubBroker, stub_agent: Agent, tool: str, page: Any, code: str
) -> None:
    responses = iter([(200, page), (200, {"queues": []}), (200, page)])
    stub.behaviour = lambda *_: next(responses)
    assert "MQLITE_ENDPOINT" in stub_agent.call(tool, **EXAMPLES[tool]).text
    stub_agent.ok("list_queues")
    assert stub_agent.call(tool, **EXAMPLES[tool]).code == code


def test_a_malformed_queue_list_is_an_internal_error(stub: StubBroker, stub_agent: Agent) -> None:
    stub.behaviour = lambda *_: (200, {"queues": 7})
    assert stub_agent.call("create_queue", name="q").code == "internal"
    assert len(stub.requests) == 1


def test_a_timeout_is_unavailable_for_reads_and_unknown_for_writes() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        agent = Agent(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout="50ms")
        assert agent.call("stats", queue="q").code == "unavailable"
        assert agent.call("complete", **LEASE).code == "outcome_unknown"


def test_the_default_timeout_covers_the_longest_poll(stub: StubBroker) -> None:
    longest_poll_ms = 20_000
    assert Agent(stub.url).broker.target.timeouts.response_ms == 30_000 > longest_poll_ms


def test_under_the_prefix_of_another_application() -> None:
    with stubs.serving(lambda *_: (200, {})) as stub:
        Agent(stub.url + "/queues/").ok("stats", queue="q")
        assert stub.last.path == "/queues/mqlite.v1.QueueService/Stats"


@pytest.mark.parametrize("page", [{}, {"ok": False}, {"messages": ["log in"]}, {"seq_numbers": []}])
def test_a_send_needs_its_sequence_number(page: dict[str, Any]) -> None:
    with stubs.serving(
        lambda method, _: (200, {"queues": []} if "List" in method else page)
    ) as stub:
        agent = Agent(stub.url)
        assert agent.call("send", queue="q", body="x").code == "internal"
        agent.ok("list_queues")
        assert agent.call("send", queue="q", body="x").code == "outcome_unknown"


@pytest.mark.parametrize("tool", ["complete", "drain_worker"])
def test_a_gateways_refusal_is_no_success(tool: str) -> None:
    with stubs.serving(lambda *_: (200, {"success": False})) as stub:
        assert Agent(stub.url).call(tool, **EXAMPLES[tool]).code == "internal"
