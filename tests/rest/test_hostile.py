"""Hostile requests are refused cheaply, and never with a 500."""

from __future__ import annotations

import json
from base64 import urlsafe_b64encode
from typing import Any

import pytest

from broker.support import connect, exchange
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.engine.ids import encode_row_uuid
from support import insight
from support.patience import eventually

from .support import Rest, subscriber_path

BILLING = subscriber_path("orders", "billing")
MIB = 1024 * 1024


@pytest.fixture(autouse=True)
def orders(rest: Rest) -> None:
    rest.create("orders", "billing")


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/topics/orders/messages/batch", "[" + "{}," * 2 * MIB + "{}]"),
        ("/topics/orders/messages", '{"headers":{' + '"a":null,' * MIB + '"a":null}}'),
        (f"{BILLING}/messages/batch/ack", "[" + '"",' * 2 * MIB + '""]'),
    ],
)
def test_a_request_of_many_small_values_is_refused_before_it_is_decoded(
    rest: Rest, path: str, body: str
) -> None:
    refused = rest.api.request("POST", f"/v1{path}", body)
    assert (refused.status, refused.code) == (413, "validation_error")
    assert "split it" in refused.json["detail"]


@pytest.mark.costly
def test_texts_may_quote_as_much_json_as_they_like(rest: Rest) -> None:
    quoted = json.dumps([{"a": '\\"'}] * 40_000)
    batch = [{"message": quoted}] * 12
    assert rest.ask("POST", "/topics/orders/messages/batch?wait_for=commit", batch).status == 200


@pytest.mark.parametrize(
    "body",
    [
        "",
        "{",
        "[" * 100_000,
        '{"headers":{"a":null,"b":' + '{"a":' * 900 + "1" + "}" * 902,
        '{"message":"\\ud800"}',
        b'{"message":"\xed\xa0\x80"}',
        b'\xef\xbb\xbf{"message":"a"}',
        '{"message":"a"}'.encode("utf-16"),
        '{"message":"a"}{}',
        '{"priority":1e999}',
        '{"priority":NaN}',
        json.dumps({"delay": "0" * MIB + "1s"}),
        json.dumps({"schedule_at": "2026-01-01T00:00:00." + "0" * MIB + "Z"}),
        json.dumps({"x" * MIB: 1}),
    ],
    ids=lambda body: repr(body[:20]),
)
def test_a_malformed_body_gets_a_short_problem_response(rest: Rest, body: str | bytes) -> None:
    refused = rest.api.request("POST", "/v1/topics/orders/messages", body)
    assert (refused.status, refused.code) == (400, "validation_error")
    assert len(refused.raw) < 2000


CURSORS: list[Any] = [
    "[" * 10_000,
    '{"sort":"\\ud800","id":"642f4e08-2acb-47ee-855a-e90c3cba62e8"}',
    '{"sort":"a","id":"b"}',
    '{"sort":1}',
    "null",
    b"\xff\xfe",
    "2026-99-99T00:00:00Z|x",
    "9999-12-31T23:59:59-01:00|x",
    "2026-01-01T00:00:00Z|" + encode_row_uuid("run", 1),
]


@pytest.mark.parametrize("cursor", CURSORS, ids=lambda cursor: repr(cursor[:20]))
def test_a_forged_cursor_is_refused(rest: Rest, cursor: str | bytes) -> None:
    text = urlsafe_b64encode(cursor if isinstance(cursor, bytes) else cursor.encode()).decode()
    lists = ["/topics", "/topics/orders/subscribers", "/topics/orders/schedules"]
    for path in (*lists, f"{BILLING}/messages", f"{BILLING}/dlq"):
        assert rest.ask("GET", f"{path}?cursor={text}").code == "validation_error"


def test_a_query_of_many_parameters_is_refused(rest: Rest) -> None:
    assert rest.ask("GET", "/topics?" + "a&" * 10_000).code == "validation_error"


@pytest.mark.parametrize(
    "path",
    [
        "",
        "//",
        "/topics//",
        "/./topics",
        "/%74opics",
        "/topics;a",
        "/topics/%ff%00",
        "/topics/" * 999,
    ],
)
def test_an_unknown_path_is_not_found(rest: Rest, path: str) -> None:
    assert rest.ask("GET", path).status == 404


def test_an_oversized_cron_expression_or_time_zone_is_refused(rest: Rest) -> None:
    for wrong in ({"cron": "0 0 1 1 " + "1," * MIB + "1"}, {"timezone": "A" * MIB}):
        refused = rest.ask(
            "POST", "/topics/orders/schedules", {"name": "a", "cron": "0 0 1 1 *", **wrong}
        )
        assert (refused.status, refused.code) == (400, "validation_error")


def claiming(url: str) -> bytes:
    return f"POST /v1{BILLING}/claim HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def test_a_client_that_goes_away_while_it_waits_leaves_the_message(
    rest: Rest, clock: ManualClock
) -> None:
    with connect(rest.api.url) as connection:
        connection.sendall(claiming(rest.api.url))
        eventually(lambda: clock.waiting == 1)
    eventually(lambda: clock.waiting == 0)
    rest.publish("orders")
    [delivery] = rest.claim("orders", "billing")
    assert delivery["delivery_count"] == 1


def test_a_message_is_released_when_its_client_disconnects_after_the_claim(
    rest: Rest, mq: Embedded
) -> None:
    rest.publish("orders")
    connection = connect(rest.api.url)

    def leave(events: Any) -> None:
        if any(event.event == "delivered" for event in events):
            stop()
            connection.close()

    stop = insight.watch_events(mq.core.store, leave)
    connection.sendall(claiming(rest.api.url))
    eventually(lambda: connection.fileno() == -1)
    eventually(lambda: mq.stats("orders/billing").active == 1)
    assert rest.claim("orders", "billing")[0]["delivery_count"] == 1


def test_a_body_that_ends_early_publishes_nothing(rest: Rest) -> None:
    head = (
        b"POST /v1/topics/orders/messages HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n"
    )
    with connect(rest.api.url) as connection:
        connection.sendall(head + b'{"message": "a"}')
    assert exchange(rest.api.url, head.replace(b"99", b"x")).startswith(b"HTTP/1.1 400 ")
    assert rest.get(BILLING)["unpublished_message"] == 0


def publishing(target: bytes, *headers: bytes) -> bytes:
    lines = (b"POST /v1/topics/%s HTTP/1.1" % target, b"Host: localhost", b"Content-Length: 2")
    return b"\r\n".join((*lines, *headers, b"", b"{}"))


@pytest.mark.parametrize(
    ("before", "headers"),
    [(publishing(b"orders/messages"), ()), (b"", (b"Expect: 100-continue",))],
    ids=["pipelined", "expecting"],
)
@pytest.mark.parametrize(
    ("target", "answered"),
    [
        (b"orders/messages?wait_for=commit", b'"persisted"'),
        (b"%256Frders/messages", b'"topic_not_found"'),
    ],
)
def test_a_publish_means_the_same_however_it_arrives(
    url: str, before: bytes, headers: tuple[bytes, ...], target: bytes, answered: bytes
) -> None:
    assert answered in exchange(url, before + publishing(target, *headers, b"Connection: close"))


def test_nested_lists_count_toward_the_limit_on_values(rest: Rest) -> None:
    body = "[" + ",".join(["[" * 100 + "]" * 100] * 3000) + "]"
    assert rest.api.request("POST", "/v1/topics/orders/messages/batch", body).status == 413
