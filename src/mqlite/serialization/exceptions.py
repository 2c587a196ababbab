"""Converts an exception to JSON, and rebuilds it so that the same `except` clause matches.

Stored data is not trusted: rebuilding imports nothing, and runs no constructor or property. A value
that is not JSON is replaced by a placeholder, which reports when it is used.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, Final, NoReturn, cast
from uuid import UUID

import msgspec

_MAX_BYTES: Final = 60_000
_MAX_NESTING: Final = 20
_BUDGETS: Final = ((50_000, 4), (4000, 3), (200, 2))
"""The size of one value and the depth of nested exceptions, tried in turn until the JSON fits."""
_TEXT_TYPES: Final = {cls.__name__: cls for cls in (bytes, date, datetime, Decimal, UUID)}


class UnstoredValue:
    """Stands for a value that was not stored. Any use beyond what is `known` calls `on_use`."""

    def __init__(self, on_use: Callable[[], None], known: dict[str, Any]) -> None:
        vars(self).update(known, _on_use=on_use)

    def _use(self, *_: Any, **__: Any) -> NoReturn:
        self._on_use()
        raise AttributeError("this part of a step's error was not stored")

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Code that formats a traceback looks for such names.
            raise AttributeError(name)
        self._use()

    def __getattribute__(self, name: str) -> Any:
        if name == "__class__":  # `isinstance` reads it.
            self._on_use()
        return object.__getattribute__(self, name)

    def __repr__(self) -> str:
        if "_repr" not in vars(self):
            self._on_use()
        return str(vars(self).get("_repr", "<not stored>"))

    def __bool__(self) -> bool:
        return bool(self._is_true)

    __str__ = __format__ = __bytes__ = __int__ = __float__ = __index__ = _use
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = _use
    __len__ = __iter__ = __contains__ = __getitem__ = __call__ = _use
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = _use


def encode_exception(error: BaseException) -> dict[str, Any]:
    """Returns the exception as JSON values, or an empty dict if it is too large."""
    for max_bytes, depth in _BUDGETS:
        with suppress(Exception):  # Reading an attribute can run the application's code.
            encoded = _encode_exception(error, max_bytes, depth)
            if len(msgspec.json.encode(encoded)) <= _MAX_BYTES:
                return encoded
    return {}


def _encode_exception(error: BaseException, max_bytes: int, depth: int) -> dict[str, Any]:
    attributes = dict(vars(error))
    for name, slot in _slots_of(type(error)).items():
        with suppress(AttributeError):
            value = slot.__get__(error)
            # An OSError's text depends on whether its slots were ever set.
            if value is not None or slot.__objclass__.__module__ != "builtins":
                attributes[name] = value
    has_own_repr = type(error).__repr__ is not BaseException.__repr__
    encoded: dict[str, Any] = {
        "classes": [_name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        "text": _text_of(error)[:max_bytes].encode(errors="replace").decode(),
        "args": [_encode_value(value, max_bytes, depth, with_repr=True) for value in error.args],
        "attributes": {
            name: _encode_value(value, max_bytes, depth, with_repr=has_own_repr)
            for name, value in attributes.items()
        },
    }
    if isinstance(error, BaseExceptionGroup):
        members = [_encode_exception(each, max_bytes, depth - 1) for each in error.exceptions]
        encoded["group"] = [error.message, members]
    if isinstance(error.__cause__, Exception) and depth > 1:
        encoded["cause"] = _encode_exception(error.__cause__, max_bytes, depth - 1)
    elif isinstance(error.__context__, Exception) and depth > 1 and not error.__suppress_context__:
        encoded["context"] = _encode_exception(error.__context__, max_bytes, depth - 1)
    return encoded


def _encode_value(value: Any, max_bytes: int, depth: int, *, with_repr: bool) -> list[Any]:
    """Returns a tag, and the data from which `_rebuild_value` restores the value. `with_repr`
    says that the exception's `repr` may show the value, so that logging it needs no new call."""
    if isinstance(value, Exception) and depth > 1:
        return ["error", _encode_exception(value, max_bytes, depth - 1)]
    if isinstance(value, Enum):
        return ["enum", [_name_of(type(value)), value.name]]
    if type(value) is timedelta:  # The worker reads the delay of a `Retry` or `Snooze`.
        return ["seconds", value.total_seconds()]
    tag, data = ("tuple", [*value]) if type(value) is tuple else ("json", value)
    with suppress(ValueError, RecursionError, TypeError):
        if _is_json(data, _MAX_NESTING) and len(text := msgspec.json.encode(data)) <= max_bytes:
            return [tag, msgspec.json.decode(text)]  # The handler may change the original.
        if type(value) in _TEXT_TYPES.values():
            text = msgspec.to_builtins(value)
            # The text of a datetime lacks the name of its time zone.
            if len(text) <= max_bytes and repr(msgspec.convert(text, type(value))) == repr(value):
                return [type(value).__name__, text]
    known: dict[str, Any] = {}
    with suppress(Exception):
        if isinstance(status_code := value.status_code, int):
            known = {"status_code": int(status_code), "_is_true": bool(value)}
    if with_repr or known:
        with suppress(Exception):
            known["_repr"] = repr(value)[: max_bytes // 10].encode(errors="replace").decode()
    return ["unstored", known]


def _is_json(value: Any, depth: int) -> bool:
    """Whether JSON returns the value unchanged."""
    if type(value) is dict:
        return all(type(key) is str for key in value) and _is_json([*value.values()], depth)
    if type(value) is list:
        return depth > 0 and all(_is_json(each, depth - 1) for each in value)
    if type(value) is float:
        return math.isfinite(value)
    return value is None or type(value) in (str, int, bool)


def rebuild_exception(encoded: Any, on_unstored_use: Callable[[], None]) -> Exception | None:
    """Returns an exception of the nearest loaded class, or None if it cannot be rebuilt."""
    is_rebuilt = False
    try:
        error = _rebuild_exception(encoded, lambda: on_unstored_use() if is_rebuilt else None)
    except Exception:  # The data is malformed, or an extension's class needs its constructor.
        return None
    is_rebuilt = True
    return error


def _rebuild_exception(encoded: Any, on_use: Callable[[], None]) -> Exception:
    cls = next(filter(None, (_find_class(name, Exception) for name in encoded["classes"])))
    error = _instantiate(cls, encoded, on_use)
    text = str(encoded["text"])
    if _text_of(error) == text or not isinstance(cls.__init_subclass__, BuiltinFunctionType):
        return error
    # The class computes its text from values that were not stored, so a subclass supplies it.
    namespace = {
        "__str__": lambda _: text,
        "__module__": cls.__module__,
        "__qualname__": cls.__qualname__,
        "_mqlite_rebuilt": True,
    }
    return _instantiate(type.__new__(type(cls), cls.__name__, (cls,), namespace), encoded, on_use)


def _instantiate(cls: Any, encoded: Any, on_use: Callable[[], None]) -> Exception:
    error: Any
    if issubclass(cls, BaseExceptionGroup):
        message, members = encoded["group"]
        group_class: Any = BaseExceptionGroup
        members = [_rebuild_exception(each, on_use) for each in members]
        error = group_class.__new__(cls, message, members)
    else:
        base = cls
        while base.__module__ != "builtins":
            base = base.__base__
        error = base.__new__(cls)
        args = tuple(_rebuild_value(value, on_use) for value in encoded["args"])
        vars(BaseException)["args"].__set__(error, args)
    slots = _slots_of(cls)
    for name, value in encoded["attributes"].items():
        if name in slots:
            slots[name].__set__(error, _rebuild_value(value, on_use))
        elif name == "__notes__" or not name.startswith("__"):
            vars(error)[name] = _rebuild_value(value, on_use)
    for link in encoded.keys() & {"cause", "context"}:
        vars(BaseException)[f"__{link}__"].__set__(error, rebuild_exception(encoded[link], on_use))
    return cast(Exception, error)


def _rebuild_value(encoded: Any, on_use: Callable[[], None]) -> Any:
    match encoded:
        case ["json", value]:
            return value
        case ["seconds", seconds]:
            return timedelta(seconds=seconds)
        case ["tuple", items]:
            return tuple(items)
        case ["error", nested] if (error := rebuild_exception(nested, on_use)) is not None:
            return error
        case ["enum", [name, member]] if (cls := _find_class(name, Enum)) is not None:
            if member in cls.__members__:
                return cls.__members__[member]
        case [tag, text] if tag in _TEXT_TYPES:
            return msgspec.convert(text, _TEXT_TYPES[tag])
        case ["unstored", dict(known)]:
            return UnstoredValue(on_use, known)
    return UnstoredValue(on_use, {})


def _slots_of(cls: type) -> dict[str, Any]:
    """Returns the writable attributes that are not in `__dict__`, such as `OSError.errno`."""
    return {
        name: slot
        for base in cls.__mro__
        if base not in (BaseException, BaseExceptionGroup)
        for name, slot in vars(base).items()
        if isinstance(slot, MemberDescriptorType)
        and not name.startswith("__")
        # The interpreter reads a UnicodeError's `object` without checking its type.
        and not (name == "object" and issubclass(base, UnicodeError))
    }


def _name_of(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def _find_class(name: str, base: type) -> Any:
    """Returns the loaded subclass of `base` with this name, or None."""
    module, _, qualified_name = name.partition(":")
    # Reading a lazy module's attributes in the usual way could start an import.
    with suppress(KeyError, AttributeError, TypeError):
        found = object.__getattribute__(sys.modules[module], "__dict__")[qualified_name]
        if issubclass(type(found), type) and issubclass(found, base):
            return found
    # A function defines its local classes anew in each call, so the last one is current.
    classes = [base]
    for cls in classes:
        classes += type.__subclasses__(cls)
    originals = (cls for cls in reversed(classes) if "_mqlite_rebuilt" not in vars(cls))
    return next((cls for cls in originals if _name_of(cls) == name), None)


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "<str() failed>"
