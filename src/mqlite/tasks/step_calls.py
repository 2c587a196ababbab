"""Checks the function of a step, and decodes stored values."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from inspect import isawaitable, iscoroutine
from typing import Any, Final, TypeVar, cast
from weakref import WeakKeyDictionary

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.receiver.signatures import is_wrapped, returned
from mqlite.serialization.decoders import annotation_decoder, describe_mismatch

T = TypeVar("T")

_cached_decoder: Final = lru_cache(256)(annotation_decoder)
_result_types: Final[WeakKeyDictionary[Any, Any]] = WeakKeyDictionary()


def check_function(name: str, fn: Any) -> None:
    if not callable(fn):
        raise InvalidArgument(
            f"step {name!r} needs a function, got {type(fn).__name__}; pass its arguments after it, as in"
            " step(name, fn, argument)"
        )


def not_awaitable(name: str, result: T) -> T:
    if isawaitable(result):
        if iscoroutine(result):
            result.close()
        raise InvalidArgument(f"the function of step {name!r} is async; await astep")
    return result


def result_of(name: str, fn: Callable[..., T], value: Any) -> T:
    """A step's result as the return type of its function. The run that stores it gets the same value
    as later runs."""
    if isinstance(value, msgspec.Raw):
        value = msgspec.json.decode(value)
    try:
        return cast(T, decoded(value, _result_type(fn), f"the result of step {name!r}"))
    except InvalidArgument:
        if is_wrapped(getattr(fn, "function", fn)):
            return cast(T, value)  # the annotation is the inner function's, not the wrapper's
        raise


def _result_type(fn: Callable[..., Any]) -> Any:
    key = getattr(fn, "__func__", fn)
    with suppress(KeyError, TypeError):  # a builtin has no weak references
        return _result_types[key]
    try:
        kind = checked_type(fn if isinstance(fn, type) else returned(fn))
    except InvalidArgument:
        kind = Any
    with suppress(TypeError):
        _result_types[key] = kind
    return kind


def checked_type(kind: Any) -> Any:
    """The type, if JSON can be decoded to it. Raises InvalidArgument."""
    try:
        _decoder(kind)
    except (NameError, TypeError) as error:
        raise InvalidArgument(f"type cannot be decoded from JSON: {error}") from None
    return kind


def decoded(value: Any, kind: Any, what: str) -> Any:
    """A stored value as this type. Raises InvalidArgument."""
    if kind is Any or kind is None:
        return value
    decode = _decoder(kind)
    try:
        return decode(msgspec.json.encode(value))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidArgument(
            f"{what} is not of the expected type: {describe_mismatch(error)}"
        ) from None


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    try:
        return _cached_decoder(kind)
    except TypeError:  # an annotation need not be hashable
        return annotation_decoder(kind)
