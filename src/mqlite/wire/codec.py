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
from typing import Any, Final, TypeVar, get_args

import msgspec

from mqlite.errors import InvalidArgument, MessageTooLarge
from mqlite.requests.base import Request
from mqlite.runtime.text_input import decode_text, without_bom
from mqlite.types.job_steps import ChildPage, StepPage
from mqlite.types.messages import OutMessage, PeekedMessage

MAX_REQUEST_BYTES: Final = 32 * 1024 * 1024
R = TypeVar("R", bound=Request[Any])

# A large request is scanned before it is decoded, to bound memory: an empty object or array takes
# three bytes of JSON, but hundreds once it is decoded.
_UNSCANNED_BYTES: Final = 1024 * 1024
_MAX_OBJECTS: Final = 400_000
_MAX_VALUES: Final = 2_000_000

_UNKNOWN: Final = re.compile(r"Object contains unknown field `.*?`(?: - at `\$(.*)`)?", re.DOTALL)
# Longer errors are not parsed; they quote a field's name, which may be as long as the request.
_MAX_PARSED_ERROR: Final = 1000
_STEP: Final = re.compile(r"\.(\w+)")
_encoder: Final = msgspec.json.Encoder(order="deterministic")


def encode(response: Any) -> bytes:
    """Encodes a response as one line of JSON, normally with sorted keys."""
    if isinstance(response, StepPage | ChildPage):
        # Keys are not sorted here, because a resumed job must get its dicts in the order in which
        # it stored them.
        return msgspec.json.encode(response) + b"\n"
    return _encoder.encode(response) + b"\n"


def decode(decoder: msgspec.json.Decoder[R], body: bytes | bytearray) -> R:
    """Decodes one request. Raises InvalidArgument, which names the invalid field if there is one,
    and MessageTooLarge."""
    if not body:
        raise InvalidArgument("the request body is empty, expected a JSON object")
    if len(body) > _UNSCANNED_BYTES and (
        body.count(b"{") + body.count(b"[") > _MAX_OBJECTS or body.count(b",") > _MAX_VALUES
    ):
        raise MessageTooLarge(f"the request holds more than {_MAX_OBJECTS} objects; split it")
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as problem:
        kind: Any = decoder.type
        request: R = _decode_leniently(kind, body, problem)
        return request
    except (msgspec.DecodeError, UnicodeDecodeError) as problem:
        return decode(decoder, _as_utf8(bytes(body), problem))
    except RecursionError:
        raise _too_deep() from None


def _as_utf8(body: bytes, problem: Exception) -> bytes:
    """Converts a body with a byte order mark to plain UTF-8. For any other body, it raises
    InvalidArgument with the original `problem`."""
    try:
        plain = decode_text(body).encode()
    except ValueError as error:
        raise InvalidArgument(f"the request cannot be read: {error}") from None
    if not plain or plain == body or without_bom(plain) != plain:
        raise InvalidArgument(str(problem)) from None
    return plain


def _decode_leniently(kind: Any, body: bytes | bytearray, problem: Exception) -> Any:
    try:
        return msgspec.convert(_relaxed(msgspec.json.decode(body), kind), kind)
    except msgspec.ValidationError as remaining:
        raise InvalidArgument(_with_known_fields(str(remaining), kind)) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        # The JSON is also malformed further on, so report the first error.
        raise InvalidArgument(_with_known_fields(str(problem), kind)) from None


def _relaxed(given: Any, kind: Any) -> Any:
    """Rewrites the lenient forms in decoded JSON to the strict ones that the type `kind`
    accepts."""
    if isinstance(given, list):
        return [_relaxed(each, kind) for each in given]
    struct = _struct(kind)
    if not isinstance(given, dict) or struct is None:
        return given
    types = _types(struct)
    normalized = {
        name: _relaxed(value, types.get(name))
        for name, value in given.items()
        if value is not None or name not in types
    }
    if issubclass(struct, OutMessage):
        _relax_message(normalized, types)
    return normalized


def _relax_message(normalized: dict[str, Any], types: dict[str, Any]) -> None:
    ignored = {
        name: normalized.pop(name) for name in _BROKER_FIELDS - types.keys() if name in normalized
    }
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


_BROKER_FIELDS: Final = frozenset(PeekedMessage.__struct_fields__) - set(
    OutMessage.__struct_fields__
)


def _with_known_fields(problem: str, kind: Any) -> str:
    """Extends msgspec's error for an unknown field with the list of fields that the object may
    have. Other errors are returned unchanged."""
    found = _UNKNOWN.fullmatch(problem) if len(problem) <= _MAX_PARSED_ERROR else None
    if found is None:
        return problem
    struct = _struct(kind)
    for name in _STEP.findall(found[1] or ""):
        struct = struct and _struct(_types(struct).get(name))
    return f"{problem}: it may have {', '.join(_types(struct))}" if struct else problem


def _types(struct: type[msgspec.Struct]) -> dict[str, Any]:
    return {field.encode_name: field.type for field in msgspec.structs.fields(struct)}


def _struct(kind: Any) -> type[msgspec.Struct] | None:
    """Returns the struct class in a field's type, looking inside lists and unions; None if it has
    none."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return kind
    return next(filter(None, map(_struct, get_args(kind))), None)


def _too_deep() -> InvalidArgument:
    return InvalidArgument("the request is nested too deeply")
