"""Checks the function and the transaction of a step, and decodes stored values."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from inspect import isawaitable, iscoroutine
from typing import Any, Final, TypeVar, cast
from weakref import WeakKeyDictionary

import msgspec

from mqlite.api.operations import AsyncSending, Sending
from mqlite.errors import InvalidArgument, TransactionConflict
from mqlite.receiver.signatures import is_wrapped, returned
from mqlite.serialization.decoders import annotation_decoder, misfit
from mqlite.stores.transactions import orm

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
        raise InvalidArgument(f"{what} is not of the expected type: {misfit(error)}") from None


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    try:
        return _cached_decoder(kind)
    except TypeError:  # an annotation need not be hashable
        return annotation_decoder(kind)


def is_awaited(on: Any) -> bool:
    return isinstance(on, AsyncSending) if _is_handle(on) else orm.is_async(on)


def _is_handle(on: Any) -> bool:
    return isinstance(on, Sending | AsyncSending)


def joined(mq: Any, on: Any, *, awaited: bool) -> Any:
    """The worker's queue inside the transaction `on`. Raises what `mq.join` raises."""
    if not awaited and is_awaited(on):
        raise InvalidArgument(
            "on= is an async connection or transaction; await astep or acheckpoint"
        )
    if _is_handle(on):
        return on
    if not hasattr(mq, "join"):
        raise InvalidArgument(
            "on= cannot join a transaction, because this worker reaches its queue through a broker"
        )
    return mq.join(on)


def check_transaction(mq: Any, on: Any, *, awaited: bool) -> None:
    """Refuse a transaction that cannot be joined before the step has had its effects."""
    if on is None:
        return
    packages = orm.packages_of(on)
    # Joining begins SQLAlchemy's transaction, which may lock a SQLite file while the step runs.
    on_file = not mq.remote and getattr(mq.opened.location, "path", None)
    if "sqlalchemy" in packages and on_file and (awaited or not is_awaited(on)):
        return
    joined(mq, on, awaited=awaited)
    if library := _in_autocommit(orm.unproxied(on), packages):
        raise orm.no_transaction(library)


def _in_autocommit(on: Any, packages: set[str]) -> str:
    """The library of a connection whose statements each commit by themselves."""
    if "django" in packages:
        return "Django" if on.get_autocommit() else ""
    if "psycopg" in packages:
        return "psycopg" if on.autocommit and not on.info.transaction_status else ""
    if "asyncpg" in packages:
        return "" if on.is_in_transaction() else "asyncpg"
    if isinstance(on, sqlite3.Connection) and not on.in_transaction:
        return (
            "sqlite3" if on.isolation_level is None or getattr(on, "autocommit", 0) is True else ""
        )
    return ""


def check_stored(name: str, stored: bool) -> None:
    """A worker process that died may have had a commit under way, which this run did not see."""
    if not stored:
        raise TransactionConflict(
            f"an earlier run has committed step {name!r} meanwhile: roll this transaction back"
        )
