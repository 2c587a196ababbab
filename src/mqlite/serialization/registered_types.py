"""Registers the application's own types."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any, Final, NamedTuple, TypeVar, get_origin

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.serialization.classes import aliases_by_class, has_fields
from mqlite.serialization.secret_values import refuse_masked

T = TypeVar("T")

_LIBRARY_BASES: Final = ("pydantic.main", "pydantic.root_model", "msgspec")
"""The modules of bases whose registration would let a sender choose any model, such as settings."""
_MODULES_WITH_OWN_JSON: Final = ("builtins", "datetime", "decimal", "uuid")


class Converter(NamedTuple):
    """Converts the values of a registered class that has no JSON of its own."""

    cls: type
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


converters: Final[dict[type, Converter]] = {}


def register_type(
    cls: type[T],
    encode: Callable[[T], Any] | None = None,
    decode: Callable[[Any], T] | None = None,
    *,
    aliases: Iterable[str] = (),
) -> None:
    """Let values of this class and its subclasses pass between jobs, even without an annotation.

    `encode` returns a value's JSON data, and `decode` builds the value from that data. Omit both for
    a dataclass, struct, model or enum, and for a class with a pydantic schema. `aliases` are the
    earlier names of a renamed class. Register on import, in each process that sends or reads such
    values.

    Raises InvalidArgument.
    """
    if not isinstance(cls, type):
        raise InvalidArgument(f"register_type needs a class, got {type(cls).__name__}")
    if cls.__module__ in _MODULES_WITH_OWN_JSON:
        raise InvalidArgument(f"{cls.__name__} is a standard type, which cannot be registered")
    if cls.__module__ in _LIBRARY_BASES and cls.__name__ in ("BaseModel", "RootModel", "Struct"):
        raise InvalidArgument(f"{cls.__name__} is the base of all models; register your own base")
    is_several = isinstance(aliases, Iterable) and not isinstance(aliases, str)
    names: list[Any] = [*aliases] if is_several else [aliases]
    if not all(isinstance(name, str) for name in names):
        raise InvalidArgument("aliases must be the earlier names of the class, as strings")
    if converter := _build_converter(cls, encode, decode):
        converters[cls] = converter
    aliases_by_class[cls] = tuple(name.rpartition(".")[2] for name in names)


def _build_converter(cls: type, encode: Any, decode: Any) -> Converter | None:
    name, has_functions = cls.__name__, encode is not None or decode is not None
    if has_fields(cls) or issubclass(cls, Enum):
        if has_functions:
            raise InvalidArgument(f"{name} has its own JSON, so register it without functions")
        return None
    # msgspec writes these itself, and would never call `encode`.
    is_uuid = any(base.__module__ == "uuid" for base in cls.__mro__)
    if is_uuid or issubclass(cls, dict | list | tuple | set | frozenset):
        raise InvalidArgument(f"{name} is written as its standard base, so it cannot be registered")
    if not has_functions and hasattr(cls, "__get_pydantic_core_schema__"):
        return _converter_from_schema(cls)
    if not (callable(encode) and callable(decode)):
        raise InvalidArgument(f"{name} needs the functions encode and decode")
    return Converter(cls, encode, decode)


def _converter_from_schema(cls: type) -> Converter:
    from pydantic import TypeAdapter

    adapter: TypeAdapter[Any] = TypeAdapter(cls)
    return Converter(
        cls,
        lambda value: msgspec.Raw(refuse_masked(value, adapter.dump_json(value), lambda: value)),
        lambda data: adapter.validate_json(msgspec.json.encode(data)),
    )


def converter_of(annotation: Any) -> Converter | None:
    """Returns the converter of a class, or of its nearest registered base."""
    if not converters:
        return None
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or has_fields(cls):
        return None
    return next((converters[base] for base in cls.__mro__ if base in converters), None)


def unwrap_numpy(value: Any) -> Any:
    """Returns the Python number for one of numpy's scalars, and any other value unchanged."""
    numpy = sys.modules.get("numpy")
    if numpy and issubclass(type(value), numpy.generic):
        convert = {"b": bool, "i": int, "u": int, "f": float}.get(value.dtype.kind)
        return convert(value) if convert else value
    return value
