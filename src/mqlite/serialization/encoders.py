"""Encodes Python values as JSON, and checks that a handler would receive them unchanged."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from itertools import islice
from pathlib import PurePath
from typing import Any, Final

import msgspec

from mqlite.errors import InvalidArgument, MessageTooLarge
from mqlite.serialization.decoders import describe_mismatch
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES

_SECRET_MASK: Final = b"**********"
"""What pydantic writes instead of a secret."""
_MISSING: Final = object()
"""Stands for a key or field that a value does not have."""
_SAMPLED_VALUES: Final = 32
"""How many values `check_estimated_size` inspects. The number is small because every enqueue pays for
it."""


def to_json(value: Any, field: str = "json") -> bytes:
    """Encodes the value as JSON. Raises InvalidArgument, whose message names `field`."""
    try:
        return encode_json(value)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidArgument(f"{field} cannot be encoded: {error}") from None


def check_size(size: int, limit: int) -> None:
    """Raises MessageTooLarge if `size` exceeds `limit`. Call it before `check_json_round_trip`, because
    decoded values take many times the memory of their JSON."""
    if size > limit:
        raise MessageTooLarge(f"body is {size} bytes, the limit is {limit} bytes")


def check_estimated_size(values: Iterable[Any], limit: Callable[[], int]) -> None:
    """Raises MessageTooLarge if the first few strings and bytes in these values already exceed
    `limit()`. Sizes up to `DEFAULT_MAX_MESSAGE_BYTES` pass without a call of `limit`. Call this before
    `to_json`, because the JSON can be six times as large as the values."""
    size, pending = 0, [*values]
    for value in islice(pending, _SAMPLED_VALUES):  # the loop appends to `pending`
        if isinstance(value, (str, bytes, bytearray)):
            size += len(value)
        elif isinstance(value, (list, tuple)):
            pending += value[:_SAMPLED_VALUES]
        elif isinstance(value, dict):
            pending += islice(value.values(), _SAMPLED_VALUES)
    if size > DEFAULT_MAX_MESSAGE_BYTES and size > (max_size := limit()):
        raise MessageTooLarge(f"body is at least {size} bytes, the limit is {max_size} bytes")


def check_json_round_trip(
    decode: Callable[[bytes], Any], value: Any, data: bytes, *, require_same_types: bool = False
) -> msgspec.Raw:
    """Checks that `data`, the JSON of `value`, survives decoding, and returns `data`.

    `decode` is the decoder of the handler that will receive the value. Raises InvalidArgument if
    the handler would reject the value or receive a different one. With `require_same_types`, it also raises if
    an object would lose its class, for example if a dataclass would arrive as a dict.
    """
    try:
        received = decode(data)
    except Exception as error:  # validators are user code and can raise anything
        raise InvalidArgument(
            f"the value does not fit the handler's type: {describe_mismatch(error)}"
        ) from None
    if path := _first_difference(value, received, "$", require_same_types):
        raise InvalidArgument(
            f"the value would reach the handler changed at `{path}`: JSON cannot hold it, or the"
            " handler's type excludes or converts it"
        )
    return msgspec.Raw(data)


def canonical_json(value: Any) -> bytes:
    """Encodes the value with its dict keys and set items sorted, so that equal values give
    identical JSON. Raises InvalidArgument."""
    try:
        return msgspec.json.encode(value, enc_hook=_encodable, order="deterministic")
    except TypeError:
        # Some keys or items cannot be sorted. A round trip through JSON makes all keys strings.
        return msgspec.json.encode(
            msgspec.json.decode(to_json(value, "key")), order="deterministic"
        )


def _encodable(value: Any) -> Any:
    """Converts the types that msgspec cannot encode: subclasses of builtin types, paths and
    pydantic models."""
    if isinstance(value, str):
        return str.__str__(value)  # `str()` would return Django's SafeString unchanged
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    if isinstance(value, PurePath):
        return str(value)
    if hasattr(value, "__pydantic_serializer__"):
        data = value.model_dump_json(by_alias=True).encode()
        if _SECRET_MASK in data and _has_secret(value.model_dump()):
            raise TypeError(
                f"{type(value).__name__} has a secret field, which pydantic replaces with asterisks;"
                " leave it out, or reveal it with a field_serializer"
            )
        return msgspec.Raw(data)
    raise TypeError(f"{type(value).__name__} cannot be converted to JSON")


encode_json: Final = msgspec.json.Encoder(enc_hook=_encodable).encode


def _has_secret(dumped: Any) -> bool:
    if isinstance(dumped, Mapping):
        return any(map(_has_secret, dumped.items()))
    if isinstance(dumped, list | tuple | set | frozenset):
        return any(map(_has_secret, dumped))
    return hasattr(dumped, "get_secret_value")


def _first_difference(sent: Any, received: Any, path: str, exact: bool) -> str:
    """Returns the path, such as `$.items[0]`, of the first value that is lost or changed, or "" if
    there is none.

    A value that only arrives as another type does not count, such as a dict that becomes a model,
    or a datetime that arrives as text. With `require_same_types`, it does count if `_loses_type` is true.
    """
    if _equal(sent, received):
        return ""
    if exact and _loses_type(sent, received):
        return path
    parts = _paired_parts(sent, received)
    if parts is None:
        # Report a value that has vanished. Otherwise, `!=` proves a change only between values
        # of the same type, and only if that type defines equality.
        is_reliably_unequal = type(sent) is type(received) and _has_equality(type(sent))
        return path if received is None or received is _MISSING or is_reliably_unequal else ""
    return next(
        filter(
            None,
            (
                _first_difference(sent_part, received_part, path + segment, exact)
                for segment, sent_part, received_part in parts
            ),
        ),
        "",
    )


def _loses_type(sent: Any, received: Any) -> bool:
    """Returns whether two unequal values differ because the type was lost in JSON."""
    if isinstance(received, dict):
        text_keys = all(type(key) is str for key in received)
        return not isinstance(sent, Mapping) or (text_keys and sent.keys() != received.keys())
    if isinstance(received, list):
        return not isinstance(sent, list | tuple)
    if isinstance(received, bytes | bytearray):
        return True  # a string was decoded as base64
    if _field_names(sent) is not None:
        return type(sent) is not type(received)
    return type(received) in (str, int, float, bool) and type(sent) is not type(received)


def _has_equality(kind: type) -> bool:
    """Returns whether the class or a base class other than `object` defines `__eq__`."""
    return any("__eq__" in vars(base) for base in kind.__mro__[:-1])


def _equal(sent: Any, received: Any) -> bool:
    try:
        if sent == received:
            return True
        if isinstance(sent, datetime) and isinstance(received, datetime):
            # Compare timestamps, because `==` is always False between a time in the hour that
            # repeats at a clock change and a time in another zone.
            return sent.timestamp() == received.timestamp()
        return bool(sent != sent and received != received)  # both are NaN
    # Values that cannot be compared, such as NumPy arrays, count as equal.
    except (TypeError, ValueError, ArithmeticError):
        return True


def _paired_parts(sent: Any, received: Any) -> list[tuple[str, Any, Any]] | None:
    """Pairs up the items or fields of two containers. Returns None if they cannot be paired.

    Each tuple has a path segment for error messages, the sent part, and the received part. The
    segment of a dict item is `[...]`, whatever its key.
    """
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        if len(sent) != len(received):
            return [("[...]", v, received.get(k, _MISSING)) for k, v in sent.items()]
        # Keys that were converted to strings are matched by position.
        pairs = zip(sent.items(), received.values(), strict=True)
        return [
            ("[...]", value, received.get(key, at_same_position))
            for (key, value), at_same_position in pairs
        ]
    if isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        if len(sent) != len(received):
            return None
        return [(f"[{n}]", *pair) for n, pair in enumerate(zip(sent, received, strict=True))]
    fields = _field_names(sent)
    if fields is None or _field_names(received) is None:
        return None
    return [(f".{n}", getattr(sent, n, _MISSING), getattr(received, n, _MISSING)) for n in fields]


def _field_names(value: Any) -> list[str] | None:
    """Returns the field names of a struct, dataclass or pydantic model; None for other values."""
    if isinstance(value, msgspec.Struct):
        return [*value.__struct_fields__]
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    if hasattr(value, "__pydantic_fields_set__"):
        return [*type(value).model_fields, *(value.model_extra or ())]
    return None
