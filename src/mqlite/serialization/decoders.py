"""Decodes JSON payloads and results to the types that programs declare."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from pathlib import PurePath
from types import GenericAlias, UnionType
from typing import Any, Final, Union, get_args, get_origin

import msgspec

from mqlite.errors import InvalidArgument

_UNIONS: Final = (Union, UnionType)
_MAX_ERROR_CHARS: Final = 500
_QUOTING: Final = re.compile(
    r"(Invalid (?:enum )?value|Input tag) .*?( - at `[^`]*`| found using '\w+' does.*)?", re.DOTALL
)
"""Matches the messages in which msgspec and pydantic quote a value that is not among the allowed
ones."""


def describe_mismatch(error: Exception) -> str:
    """Describes a decoding error. It names the invalid field but omits its value, which may be
    sensitive."""
    return _problem(error).encode(errors="backslashreplace").decode()[:_MAX_ERROR_CHARS]


def _problem(error: Exception) -> str:
    details = getattr(error, "errors", None)
    if details is None:
        return _unquoted(str(error))
    # The text of a pydantic error quotes the input, so build the description from its details.
    found = details(include_input=False, include_url=False, include_context=False)
    return "; ".join(
        f"{'.'.join(map(str, each['loc'])) or '$'}: {_unquoted(each['msg'])}" for each in found
    )


def _unquoted(problem: str) -> str:
    if quoting := _QUOTING.fullmatch(problem):
        return quoting[1] + (quoting[2] or "")
    return problem


def decoder(kind: Any) -> Callable[[bytes], Any]:
    """Returns a function that decodes JSON to this type. Raises InvalidArgument if the type is
    unsupported."""
    custom = _custom_classes(kind)
    if custom == []:
        return msgspec.json.Decoder(kind).decode
    problem = (
        f"{kind!r}; use a msgspec.Struct, a dataclass, a TypedDict, a pydantic model, or builtin"
        " types of these"
    )
    if pydantic := sys.modules.get("pydantic"):
        try:
            return _validator(kind)
        except pydantic.errors.PydanticUserError as error:
            problem = error.message
    if custom and all(_is_model(each) or _is_path(each) for each in custom):
        return msgspec.json.Decoder(kind, dec_hook=_decode_custom).decode
    raise InvalidArgument(f"type cannot be decoded from JSON: {problem}")


def annotation_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Like `decoder`, for a parameter's annotation. Raises InvalidArgument.

    It uses pydantic only for pydantic's own types, so that the result does not depend on whether a
    process has imported pydantic. If a union's members look alike in JSON, the first that matches
    is used.
    """
    origin, members = get_origin(kind), get_args(kind)
    if kind is object:
        kind = Any
    elif Iterable in (kind, origin):
        kind = GenericAlias(list, members or Any)
    try:
        custom = _custom_classes(kind)
    except InvalidArgument:
        if origin not in _UNIONS:
            raise
        custom = None
    if custom and all(_is_path(each) or _is_base_model(each) for each in custom):
        return msgspec.json.Decoder(kind, dec_hook=_decode_custom).decode
    if custom != [] and origin in _UNIONS and not any(map(_is_model, members)):
        # Try paths last, because any string decodes as a path, which would normalize it.
        ordered = sorted(members, key=_is_path)
        return partial(_first_fit, [*map(annotation_decoder, ordered)])
    return decoder(kind)


def _first_fit(decoders: Sequence[Callable[[bytes], Any]], data: bytes) -> Any:
    errors = []
    for decode in decoders:
        try:
            return decode(data)
        except (msgspec.DecodeError, ValueError) as error:
            errors.append(error)
    raise errors[0]


def _is_base_model(kind: Any) -> bool:
    return _is_model(kind) and hasattr(kind, "model_validate_json")


def _validator(kind: Any) -> Callable[[bytes], Any]:
    from mqlite.serialization.pydantic_models import validator

    return validator(sys.modules["pydantic"].TypeAdapter(kind))


_model_validator: Final = cache(_validator)


def _is_model(kind: Any) -> bool:
    return hasattr(kind, "__pydantic_validator__")


def _is_path(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, PurePath)


def _decode_custom(kind: Any, value: Any) -> Any:
    """Decodes a path or a pydantic model inside a type that msgspec decodes."""
    if _is_path(kind):
        if not isinstance(value, str):
            raise TypeError(f"Expected `str`, got `{type(value).__name__}`")
        return kind(value)
    try:
        return _model_validator(kind)(msgspec.json.encode(value))
    except ValueError as error:
        raise ValueError(_problem(error)) from None


def _custom_classes(kind: Any) -> list[Any] | None:
    """Returns the classes inside a type that msgspec cannot decode by itself.

    Returns None if the type is a pydantic model, or if such classes keep msgspec from inspecting
    it. Raises InvalidArgument for any other unsupported type.
    """
    if _is_model(kind):
        return None
    try:
        waiting: list[Any] = [msgspec.inspect.type_info(kind)]
    except TypeError as error:
        if "custom type" in str(error):
            return None
        raise InvalidArgument(f"type cannot be decoded from JSON: {error}") from None
    found, seen = [], set()
    while waiting:
        node = waiting.pop()
        if isinstance(node, list | tuple):
            waiting += node
        elif isinstance(node, msgspec.inspect.CustomType) or _is_model(getattr(node, "cls", None)):
            found.append(node.cls)
        elif (
            isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in seen
        ):
            seen.add(id(node))
            waiting += (getattr(node, name) for name in node.__struct_fields__)
    return found
