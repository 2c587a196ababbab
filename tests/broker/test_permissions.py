"""Who may do what: every route with every kind of credential."""

from __future__ import annotations

from collections.abc import Iterator
from http.client import HTTPMessage
from typing import Any, Final

import pytest

import mqlite
from broker.keying import ADMIN, AUTH, HOLDERS, KNOWN, MONITOR, NOBODY, QUEUE, credentials
from broker.support import TOKENS, Api, Reply
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.wire.contract import RPC_BY_PATH

NEEDED: Final = {
    "send": (
        "Send",
        "Schedule",
        "Cancel",
        "Publish",
        "Enqueue",
        "CancelJob",
        "Gather",
        "SignalJob",
        "SendBroadcast",
    ),
    "listen": (
        "Receive",
        "ReceiveDeferred",
        "Peek",
        "Stats",
        "Failures",
        "GetMessage",
        "Complete",
        "CompleteBatch",
        "Abandon",
        "Release",
        "ReleaseBatch",
        "SettleBatch",
        "CancelReceive",
        "Reject",
        "Defer",
        "Renew",
        "RenewBatch",
        "ListJobs",
        *("FindJobs", "Heartbeat", "ListAttempts", "ListFailureGroups"),
        "CanceledJobs",
        "GetResultLimit",
        "WaitForMessages",
        "ReportProgress",
        "ReportCost",
        *("SaveCheckpoint", "Park", "ListSteps", "ListChildren", "ReadHistory", "SaveStepErrors"),
        *("ConfirmSteps", "GiveBackFailures"),
        *("RequestStack", "GetStack", "SaveSnapshot", "HasWork", "ListLimits", "PauseOwnLimit"),
        *("CheckSubscription", "HasSuccessors", "ListPausedProperties", "SaveEvents"),
        "GetTimeline",
        "ReadBroadcasts",
    ),
    "send or listen": (
        "GetJob",
        "SetValue",
        "GetValues",
        "DeleteValues",
        "AppendItem",
        "ListItems",
        "ReadEvents",
    ),
}


def needed(path: str) -> str:
    """The permission that the documents want for a route. Fails for a route they do not name."""
    service, _, method = path.removeprefix("/mqlite.v1.").partition("/")
    if method in ("Observe", "History", "ListStats", "ObserveRecent", "ListRecentStats"):
        return "observe"
    if method in ("ListWorkers", "ListTaskStats", "ListPausedTasks"):
        return "listen or observe"
    if method in ("Subscribe", "TestFilter"):
        return "listen"
    if method == "StoreDeclarations":
        return "send or listen"
    if service in ("AdminService", "AuthService"):
        return "manage"
    assert service == "QueueService"
    [permission] = [name for name, methods in NEEDED.items() if method in methods]
    return permission


class Gate:
    """A broker, and a request with any of the credentials."""

    def __init__(self, url: str, known: dict[str, HTTPMessage]) -> None:
        self.api = Api(url)
        self.known = known

    def answer(
        self, credential: str, path: str, method: str = "POST", body: bytes = b"{}"
    ) -> Reply:
        return self.api.request(method, path, body, self.known[credential])

    def outcome(self, credential: str, path: str, method: str = "POST") -> str | int:
        """The code of a refusal of the credential; `let in`; else the status."""
        reply = self.answer(credential, path, method)
        if reply.status in (401, 403):
            return reply.code
        return "let in" if path in RPC_BY_PATH else reply.status


@pytest.fixture(scope="module")
def gate() -> Iterator[Gate]:
    clock = ManualClock()
    with mqlite.open(":memory:", clock=clock) as mq:
        known = credentials(mq, clock)
        with serving(mq, tokens=TOKENS, monitor_tokens=[MONITOR]) as url:
            yield Gate(url, known)


@pytest.fixture(scope="module")
def open_gate() -> Iterator[Gate]:
    """Authentication is off."""
    clock = ManualClock()
    with mqlite.open(":memory:", clock=clock) as mq:
        known = credentials(mq, clock)
        with serving(mq, tokens="off") as url:
            yield Gate(url, known)


def test_the_credentials_are_those_of_the_table(gate: Gate) -> None:
    assert set(gate.known) == {*NOBODY, *KNOWN}


@pytest.mark.parametrize("path", RPC_BY_PATH)
def test_every_route_with_every_credential(gate: Gate, path: str) -> None:
    holders = {who for permission in needed(path).split(" or ") for who in HOLDERS[permission]}
    expected: dict[str, str | int] = dict.fromkeys(NOBODY, "unauthenticated")
    expected |= {who: "let in" if who in holders else "permission_denied" for who in KNOWN}
    assert {who: gate.outcome(who, path) for who in gate.known} == expected


def test_a_refusal_names_what_is_missing(gate: Gate, open_gate: Gate) -> None:
    keys = "/mqlite.v1.AuthService/ListKeys"
    off = "access keys cannot be managed while authentication is off"
    for who, path, missing in (
        ("listen key", "/mqlite.v1.QueueService/Send", "this needs the permission send"),
        ("send key", keys, "this needs the permission manage"),
        ("monitor", keys, "this needs the permission manage"),
    ):
        assert gate.answer(who, path).json["message"] == missing
    for who in ("no token", "send key", "manage key"):
        assert open_gate.answer(who, keys).json["message"] == off


@pytest.mark.parametrize("path", RPC_BY_PATH)
def test_without_authentication_all_is_open_but_the_keys(open_gate: Gate, path: str) -> None:
    expected = "permission_denied" if path.startswith(AUTH) else "let in"
    assert {open_gate.outcome(who, path) for who in open_gate.known} == {expected}


@pytest.mark.parametrize(
    ("path", "method", "without", "known"),
    [
        ("/", "GET", 200, 200),
        ("/healthz", "GET", 200, 200),
        ("/ui/", "GET", 200, 200),
        ("/ui/", "POST", "unauthenticated", 404),
        ("/metrics", "GET", "unauthenticated", 404),
        ("/nope", "POST", "unauthenticated", 404),
        (f"{AUTH}Nope", "POST", "unauthenticated", 404),
    ],
)
def test_unknown_paths_and_methods_need_authentication_first(
    gate: Gate, open_gate: Gate, path: str, method: str, without: Any, known: int
) -> None:
    outcomes = {who: gate.outcome(who, path, method) for who in gate.known}
    assert outcomes == dict.fromkeys(NOBODY, without) | dict.fromkeys(KNOWN, known)
    assert {open_gate.outcome(who, path, method) for who in open_gate.known} == {known}


def test_a_single_send_needs_the_send_permission(gate: Gate) -> None:
    """A message alone to a queue that is known takes a way of its own through the broker."""
    gate.answer("administrator", f"{ADMIN}CreateQueue", body=b'{"name": "jobs"}')
    body = b'{"queue": "jobs", "messages": [{"body": "eA=="}]}'
    statuses = {who: gate.answer(who, f"{QUEUE}Send", body=body).status for who in gate.known}
    assert statuses == (
        dict.fromkeys(NOBODY, 401) | dict.fromkeys(KNOWN, 403) | dict.fromkeys(HOLDERS["send"], 200)
    )
    stats = gate.answer("administrator", f"{QUEUE}Stats", body=b'{"queue": "jobs"}').json
    assert stats["total"] == len(HOLDERS["send"])


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_permission_is_checked_before_the_method(gate: Gate, method: str) -> None:
    assert gate.answer("send key", f"{ADMIN}Status", method).status == 403
    assert gate.answer("manage key", f"{ADMIN}Status", method).status == 405


def test_a_refusal_names_the_permission(gate: Gate, open_gate: Gate) -> None:
    for path, text in (
        (f"{QUEUE}Send", "permission send"),
        (f"{QUEUE}Stats", "permission listen"),
        (f"{ADMIN}Status", "permission manage"),
        (f"{AUTH}ListKeys", "permission manage"),
    ):
        assert text in gate.answer("monitor", path).json["message"]
    assert "authentication" in open_gate.answer("no token", f"{AUTH}ListKeys").json["message"]


def test_unknown_expired_and_revoked_keys_get_the_same_response(gate: Gate) -> None:
    replies = {
        gate.answer(who, f"{QUEUE}Stats").raw
        for who in ("a wrong token", "an unknown key", "an expired key", "a revoked key")
    }
    assert len(replies) == 1


@pytest.mark.parametrize(("permission", "shown"), [("send", ""), ("listen", "secret")])
def test_reading_arguments_needs_listen(permission: Any, shown: str) -> None:
    with mqlite.open(":memory:") as mq, serving(mq, tokens=["admin-token"]) as url:
        mq.create_queue("q")
        job = mq.enqueue("q", "secret", unique="k", properties={"tenant": "secret"})
        permissions = sorted({"send", permission})
        key = mq.create_key(mqlite.generate_key_id(), name="key", permissions=permissions)
        with mqlite.connect(url, token=key.token) as client:
            assert client.enqueue("q", unique="k").arguments == ""
            found = [client.get_job(job), client.cancel_job(job), client.get_job(job, wait="1s")]
            assert {each.arguments for each in found} == {shown}
            assert {each.properties.get("tenant", "") for each in found} == {shown}
