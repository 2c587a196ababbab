"""The wire format: decoding requests, and encoding and decoding responses."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from mqlite.errors import InvalidArgument, MqliteError
from mqlite.requests.base import Request
from mqlite.requests.queues import CreateQueue
from mqlite.requests.receiving import Receive
from mqlite.requests.sending import Send
from mqlite.types.controls import LimitSaved
from mqlite.types.messages import MoveResult, OutMessage
from mqlite.types.queues import QueueConfig, QueueInfo
from mqlite.wire import responses
from mqlite.wire.codec import decode, encode
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE
from mqlite.wire.lease_deadlines import ResponseTiming

REQUESTS = pytest.mark.parametrize("kind", RPC_BY_REQUEST_TYPE, ids=lambda kind: kind.__name__)
NOW = ResponseTiming(0, "")


def read(kind: type[Request[Any]], body: bytes) -> Any:
    return decode(msgspec.json.Decoder(kind), body)


def sent(body: str) -> bytes:
    return read(Send, msgspec.json.encode({"messages": [{"body": body}]})).messages[0].body


@pytest.mark.parametrize(
    ("text", "body"),
    [
        ("", b""),
        ("AA==", b"\x00"),
        ("AB==", b"\x00"),  # bits left over
        ("aGk=\n", b"hi"),
        ("aG\r\nk=", b"hi"),
        ("a\r\nG\r\nk\r\n=\r\n", b"hi"),
        ("+/+/", b"\xfb\xff\xbf"),
    ],
)
def test_base64_that_is_taken(text: str, body: bytes) -> None:
    assert sent(text) == body


@pytest.mark.parametrize(
    "text",
    [
        "AA",
        "AA=",
        "A",
        "=",
        "====",
        "AAAA=",
        "AAAA====",
        "AA==AA==",
        "-_-_",
        "aG k",
        "aGk=\t",
        "ÿÿÿÿ",
        "A=AA",
    ],
)
def test_base64_that_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"base64.*messages\[0\].body"):
        sent(text)


@REQUESTS
def test_null_is_the_same_as_absent_for_every_field(kind: type[Request[Any]]) -> None:
    nulls = msgspec.json.encode(dict.fromkeys(kind.__struct_fields__))
    assert read(kind, nulls) == read(kind, b"{}")


@REQUESTS
def test_unknown_fields_and_other_spellings_are_refused(kind: type[Request[Any]]) -> None:
    for name in ["nope", *(field.upper() for field in kind.__struct_fields__)]:
        with pytest.raises(InvalidArgument, match="unknown field"):
            read(kind, msgspec.json.encode({name: None}))


@pytest.mark.parametrize(
    ("kind", "body", "known"),
    [
        (Receive, b'{"wait_ms":1}', "it may have queue, max_messages, wait_time_ms"),
        (CreateQueue, b'{"lock_duration_ms":1}', "it may have name, config"),
        (CreateQueue, b'{"config":{"lock":1}}', "it may have kind, lock_duration_ms"),
        (Send, b'{"messages":[{},{"text":1}]}', "it may have body, message_id"),
    ],
)
def test_the_error_for_a_misspelled_field_lists_the_known_fields(
    kind: type[Request[Any]], body: bytes, known: str
) -> None:
    with pytest.raises(InvalidArgument, match=f"unknown field `[a-z_]+`.*: {known}"):
        read(kind, body)


@pytest.mark.parametrize("name", ["a` - at `$.x.y", "a` - at `$.queue", "` - at `$" * 100_000])
def test_a_field_named_like_the_text_of_the_error(name: str) -> None:
    with pytest.raises(InvalidArgument, match="unknown field"):
        read(Send, msgspec.json.encode({name: 1}))


def test_a_message_survives_the_way_to_the_wire_and_back() -> None:
    message = OutMessage(
        body=b"\x00\xff",
        message_id="m",
        group_id="g",
        subject="s",
        correlation_id="c",
        reply_to="r",
        content_type="t",
        properties={"b": "2", "a": ""},
        priority=-7,
    )
    request = Send(queue="q", messages=[message, OutMessage()])
    decoded = read(Send, msgspec.json.encode(request))
    assert msgspec.to_builtins(decoded) == msgspec.to_builtins(request)


def test_an_empty_message_is_an_empty_object() -> None:
    assert msgspec.json.encode(OutMessage()) == b"{}"


INFO = QueueInfo(
    name="q",
    kind="subscription",
    generation="7",
    paused=True,
    config=QueueConfig(ordering_mode="strict_fifo", dlq_max_count=-1, retry_jitter=0.5),
)


@pytest.mark.parametrize(
    ("kind", "result"),
    [
        (responses.Queues, [INFO]),
        (responses.Redriven, MoveResult(3, complete=False)),
        (responses.Purged, MoveResult(3)),
        (responses.Sent, [1, 0]),
        (responses.Settled, None),
        (responses.Deleted, None),
        (responses.Done, None),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_result_survives_encoding_and_decoding(
    kind: type[responses.ResponseBody[Any]], result: Any
) -> None:
    again = msgspec.json.decode(encode(kind.from_result(result)), type=kind)
    assert again.to_result(NOW) == result


def test_a_refused_batch_item_is_an_error_at_its_position() -> None:
    slots = [
        responses.SentMessageResult(4),
        responses.SentMessageResult(code="already_exists", message="no"),
    ]
    first, second = responses.Sent([4, 0], slots).to_result(NOW)
    assert first == 4
    assert isinstance(second, MqliteError)
    assert (second.code, str(second)) == ("already_exists", "no")


def test_a_listing_of_a_broker_that_reports_six_fields_can_be_read() -> None:
    listing = msgspec.json.decode(
        b'{"queues":[{"name":"q","kind":"queue","lock_duration_ms":1,"max_delivery_count":2,'
        b'"default_ttl_ms":3,"dedup_window_ms":4}]}',
        type=responses.Queues,
    )
    [info] = listing.to_result(NOW)
    assert info.config == QueueConfig(
        lock_duration_ms=1, max_delivery_count=2, default_ttl_ms=3, dedup_window_ms=4
    )


@pytest.mark.parametrize("kind", [responses.Settled, responses.Abandoned])
def test_a_settlements_response_needs_ok_as_a_field(kind) -> None:
    with pytest.raises(msgspec.ValidationError, match="missing required field `ok`"):
        msgspec.json.decode(b'{"status":"ok"}', type=kind)


@pytest.mark.parametrize("response", [responses.PropertyPaused(), LimitSaved()])
def test_the_empty_warning_is_sent_but_not_required(response) -> None:
    assert msgspec.json.decode(encode(response))["warning"] == ""
    assert msgspec.json.decode(b"{}", type=type(response)) == response


def test_an_encoded_response_is_one_line() -> None:
    assert encode(responses.Settled.from_result(None)) == b'{"ok":true}\n'
