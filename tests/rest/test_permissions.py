"""Who may do what over `/v1`: every endpoint with every kind of credential."""

from __future__ import annotations

import re
from collections.abc import Iterator
from http.client import HTTPMessage
from typing import Final

import pytest

import mqlite
from broker.keying import HOLDERS, KNOWN, MONITOR, NOBODY, credentials
from broker.support import TOKEN, TOKENS, Api, Reply
from mqlite.broker.rest.contract import TABLE
from mqlite.broker.rest.endpoints import RestEndpoint
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock

from .support import Rest

SEND: Final = {"publish_message", "publish_messages"}
LISTEN: Final = {
    "claim_deliveries",
    "ack_delivery",
    "nack_delivery",
    "extend_lease",
    "snooze_delivery",
    "ack_deliveries",
    "nack_deliveries",
    "list_topics",
    "get_topic",
    "get_subscriber",
    "list_subscribers",
    "get_message",
    "list_deliveries",
    "list_dead_letters",
    "list_delivery_errors",
}
"""All others change what there is, or undo the work of others."""


def needed(endpoint: RestEndpoint) -> str:
    if endpoint.name in SEND:
        return "send"
    return "listen" if endpoint.name in LISTEN else "manage"


class Gate:
    """A broker, and a request with any of the credentials."""

    def __init__(self, url: str, known: dict[str, HTTPMessage]) -> None:
        self.url = url
        self.known = known

    def answer(self, who: str, method: str, path: str, body: str = "{}") -> Reply:
        return Api(self.url).request(method, f"/v1{path}", body, self.known[who])


@pytest.fixture(scope="module")
def gate() -> Iterator[Gate]:
    clock = ManualClock()
    with mqlite.open(":memory:", clock=clock) as mq:
        known = credentials(mq, clock)
        with serving(mq, tokens=TOKENS, monitor_tokens=[MONITOR]) as url:
            yield Gate(url, known)


@pytest.mark.parametrize("endpoint", TABLE.endpoints, ids=lambda each: f"{each.method} {each.path}")
def test_every_endpoint_with_every_credential(gate: Gate, endpoint: RestEndpoint) -> None:
    path = re.sub("{.*?}", "nothing", endpoint.path)
    codes = {}
    for who in gate.known:
        reply = gate.answer(who, endpoint.method, path)
        refused = reply.status in (401, 403)
        codes[who] = (reply.status, reply.code) if refused else "let in"
    holders = HOLDERS[needed(endpoint)]
    assert codes == dict.fromkeys(NOBODY, (401, "unauthorized")) | {
        who: "let in" if who in holders else (403, "forbidden") for who in KNOWN
    }


def test_a_refusal_is_a_problem_json_response(gate: Gate) -> None:
    nobody = gate.answer("no token", "GET", "/topics?limit=1")
    assert nobody.headers["content-type"] == "application/problem+json"
    assert (nobody.json["title"], nobody.json["instance"]) == ("Unauthorized", "/v1/topics")
    sender = gate.answer("send key", "GET", "/topics")
    assert sender.headers["content-type"] == "application/problem+json"
    assert "listen" in sender.json["detail"]


def test_listing_receipt_tokens_needs_the_manage_permission(gate: Gate) -> None:
    rest = Rest(gate.url, TOKEN)
    rest.create("orders", "billing")
    rest.publish("orders")
    [claimed] = rest.claim("orders", "billing")
    path = "/topics/orders/subscribers/billing/messages"
    shown = {
        who: gate.answer(who, "GET", path).json["data"]["messages"][0].get("receipt_token")
        for who in HOLDERS["listen"]
    }
    assert shown == {
        who: claimed["receipt_token"] if who in HOLDERS["manage"] else None for who in shown
    }


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://evil.example"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Host": "evil.example"},
    ],
)
def test_without_authentication_pages_of_other_sites_are_refused(
    open_url: str, headers: dict[str, str]
) -> None:
    for method, path in (("POST", "/v1/topics"), ("GET", "/v1/topics"), ("GET", "/openapi.json")):
        reply = Api(open_url, None).request(method, path, "{}", headers)
        assert reply.status == 403
    assert Api(open_url, None).request("GET", "/v1/topics", None, {}).status == 200


def test_unknown_paths_and_methods_need_a_token_too(gate: Gate) -> None:
    for path, method, status in (("/nothing", "GET", 404), ("/topics", "PATCH", 405)):
        assert gate.answer("no token", method, path).status == 401
        assert gate.answer("monitor", method, path).status == status
