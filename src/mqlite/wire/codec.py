"""Decodes the request bodies of mqlite's HTTP API, and encodes its responses.

Requests are decoded strictly: field names must be exact, unknown fields are refused at any depth,
and integers must fit into 64 bits. If that fails, a second, lenient pass accepts what existing
clients send:

- `null` for an omitted field;
- line breaks in base64;
- fields that only a broker sets, in a message to be sent.
"""

from __future__ import annotations

import re
from json import detect_encoding
from typing import Any, Final, TypeVar

import msgspec

from mqlite.errors import InvalidArgument, MessageTooLarge
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.text_input import decode_text
from mqlite.serialization.unknown_fields import field_types, struct_in
from mqlite.types.job_events import EventPage
from mqlite.types.job_steps import ChildPage, HistoryPage, StepPage
from mqlite.types.jobs import Job
from mqlite.types.messages import OutMessage, PeekedMessage

MAX_REQUEST_BYTES: Final = 32 * 1024 * 1024
R = TypeVar("R")

# A large request is scanned before it is decoded, to bound memory: an empty object or array takes
# three bytes of JSON, but hundreds once it is decoded.
_SCAN_ABOVE_BYTES: Final = 1024 * 1024
_MAX_OBJECTS: Final = 400_000
_MAX_VALUES: Final = 2_000_000

_BROKER_FIELDS: Final = frozenset(PeekedMessage.__struct_fields__) - set(
    OutMessage.__struct_fields__
)
"""The fields that only a broker sets: those that a peeked message has, and a message to send has
not."""

_UNKNOWN_FIELD_ERROR: Final = lazy_regex(
    r"Object contains unknown field `.*?`(?: - at `\$(.*)`)?", re.DOTALL
)
# Longer errors are not parsed; they quote a field's name, which may be as long as the request.
_MAX_PARSED_ERROR_LENGTH: Final = 1000
_PATH_SEGMENT: Final = lazy_regex(r"\.(\w+)")
_encoder: Final = msgspec.json.Encoder(order="deterministic")


def encode(response: Any) -> bytes:
    """Encodes a response as one line of JSON, normally with sorted keys."""
    if isinstance(response, Job | StepPage | ChildPage | HistoryPage | EventPage):
        # Keys are not sorted here, because a resumed job must get its dicts in the order in which
        # it stored them. So must the reader of a result or an event.
        return msgspec.json.encode(response) + b"\n"
    return _encoder.encode(response) + b"\n"


def decode(decoder: msgspec.json.Decoder[R], body: bytes | bytearray) -> R:
    """Decodes one request. Raises InvalidArgument, which names the invalid field if there is one,
    and MessageTooLarge."""
    if not body:
        raise InvalidArgument("the request body is empty, expected a JSON object")
    if len(body) > _SCAN_ABOVE_BYTES and (
        body.count(b"{") + body.count(b"[") > _MAX_OBJECTS or body.count(b",") > _MAX_VALUES
    ):
        raise MessageTooLarge(
            f"the request holds more than {_MAX_OBJECTS} objects or {_MAX_VALUES} values; split it"
        )
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        target_type: Any = decoder.type
        request: R = _decode_leniently(target_type, body, error)
        return request
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        # The body may have a byte order mark or another encoding, so try once more as plain UTF-8.
        return decode(decoder, _as_utf8(bytes(body), error))
    except RecursionError:
        raise _too_deep_error() from None


def _as_utf8(body: bytes, decode_error: Exception) -> bytes:
    """Converts a body to plain UTF-8. If that changes nothing, it raises InvalidArgument with the
    original `decode_error`."""
    try:
        utf8_body = decode_text(body).encode()
    except ValueError as error:
        raise InvalidArgument(f"the request cannot be read: {error}") from None
    # Refuse a body that is encoded twice, or `decode` would recurse once for each layer.
    if utf8_body in (b"", body) or detect_encoding(utf8_body) != "utf-8":
        raise InvalidArgument(str(decode_error)) from None
    return utf8_body


def _decode_leniently(target_type: Any, body: bytes | bytearray, strict_error: Exception) -> Any:
    """Decodes a body that the strict pass has refused with the error `strict_error`. Raises
    InvalidArgument."""
    try:
        return msgspec.convert(_to_strict_form(msgspec.json.decode(body), target_type), target_type)
    except msgspec.ValidationError as lenient_error:
        # `convert` cannot produce a raw value, and that error would hide the request's own.
        error = strict_error if "Expected `raw`" in str(lenient_error) else lenient_error
        raise InvalidArgument(_with_known_fields(str(error), target_type)) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        # The JSON is also malformed further on, so report the first error.
        raise InvalidArgument(_with_known_fields(str(strict_error), target_type)) from None


def _to_strict_form(data: Any, target_type: Any) -> Any:
    """Rewrites the lenient forms in decoded JSON to the strict ones that `target_type` accepts. A
    null is dropped only from a known field, so that an unknown field is still refused."""
    if isinstance(data, list):
        return [_to_strict_form(each, target_type) for each in data]
    struct = struct_in(target_type)
    if not isinstance(data, dict) or struct is None:
        return data
    types = field_types(struct)
    normalized = {
        name: _to_strict_form(value, types.get(name))
        for name, value in data.items()
        if value is not None or name not in types
    }
    if issubclass(struct, OutMessage):
        _message_to_strict_form(normalized, types)
    return normalized


def _message_to_strict_form(normalized: dict[str, Any], types: dict[str, Any]) -> None:
    """Applies the lenient rules to one message in place: drops the fields that only a broker sets,
    removes line breaks from the base64 body, and replaces null properties with empty strings."""
    ignored = {
        name: normalized.pop(name) for name in _BROKER_FIELDS - types.keys() if name in normalized
    }
    # The dropped fields must still have valid types, so convert them and discard the result.
    msgspec.convert(
        {name: value for name, value in ignored.items() if value is not None}, PeekedMessage
    )
    body, properties = normalized.get("body"), normalized.get("properties")
    if isinstance(body, str):
        normalized["body"] = body.replace("\r", "").replace("\n", "")
    if isinstance(properties, dict):
        normalized["properties"] = {
            key: "" if value is None else value for key, value in properties.items()
        }


def _with_known_fields(error_text: str, target_type: Any) -> str:
    """Extends msgspec's error for an unknown field with the list of fields that the object may
    have. Other errors are returned unchanged."""
    if len(error_text) > _MAX_PARSED_ERROR_LENGTH:
        return error_text
    match = _UNKNOWN_FIELD_ERROR.fullmatch(error_text)
    if match is None:
        return error_text
    struct = struct_in(target_type)
    # Follow the error's path, such as `.messages[0]`, to the struct that it refers to.
    for name in _PATH_SEGMENT.findall(match[1] or ""):
        struct = struct and struct_in(field_types(struct).get(name))
    return f"{error_text}: it may have {', '.join(field_types(struct))}" if struct else error_text


def _too_deep_error() -> InvalidArgument:
    return InvalidArgument("the request is nested too deeply")
