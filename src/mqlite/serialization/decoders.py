"""Decodes JSON payloads and results to the types that programs declare.

msgspec decodes most types. A *custom class* is one that msgspec cannot decode by itself, such as a
path or a pydantic model. Throughout this file, `kind` is the type annotation to decode to.
"""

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
_QUOTED_VALUE_ERROR: Final = re.compile(
    r"(Invalid (?:enum )?value|Input tag) .*?( - at `[^`]*`| found using '\w+' does.*)?", re.DOTALL
)
"""Matches the messages in which msgspec and pydantic quote a value that is not among the allowed
ones. The two groups are the parts before and after that value."""


def describe_mismatch(error: Exception) -> str:
    """Describes a decoding error. It names the invalid field but omits its value, which may be
    sensitive."""
    return _describe_error(error).encode(errors="backslashreplace").decode()[:_MAX_ERROR_CHARS]


def _describe_error(error: Exception) -> str:
    details = getattr(error, "errors", None)
    if details is None:
        return _without_quoted_value(str(error))
    # The text of a pydantic error quotes the input, so build the description from its details.
    found = details(include_input=False, include_url=False, include_context=False)
    return "; ".join(
        f"{'.'.join(map(str, each['loc'])) or '$'}: {_without_quoted_value(each['msg'])}"
        for each in found
    )


def _without_quoted_value(problem: str) -> str:
    if quoting := _QUOTED_VALUE_ERROR.fullmatch(problem):
        return quoting[1] + (quoting[2] or "")
    return problem


def make_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Returns a function that decodes JSON to this type. Raises InvalidArgument if the type is
    unsupported."""
    custom_classes = _custom_classes(kind)
    if custom_classes == []:  # not None, which means that msgspec cannot inspect the type
        return msgspec.json.Decoder(kind).decode
    problem = (
        f"{kind!r}; use a msgspec.Struct, a dataclass, a TypedDict, a pydantic model, or builtin"
        " types of these"
    )
    # Prefer pydantic if the program has imported it. If it has not, or if pydantic rejects the
    # type, msgspec can still decode it, provided that all custom classes are models or paths.
    if pydantic := sys.modules.get("pydantic"):
        try:
            return _pydantic_decoder(kind)
        except pydantic.errors.PydanticUserError as error:
            problem = error.message
    if custom_classes and all(_is_model(each) or _is_path(each) for each in custom_classes):
        return msgspec.json.Decoder(kind, dec_hook=_decode_custom).decode
    raise InvalidArgument(f"type cannot be decoded from JSON: {problem}")


def make_annotation_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Like `make_decoder`, for a parameter's annotation. Raises InvalidArgument.

    It uses pydantic only for pydantic's own types, so that the result does not depend on whether a
    process has imported pydantic. If several members of a union accept the same JSON, the value is
    decoded as the first of them.
    """
    origin, members = get_origin(kind), get_args(kind)
    if kind is object:
        kind = Any
    elif Iterable in (kind, origin):
        kind = GenericAlias(list, members or Any)
    try:
        custom_classes = _custom_classes(kind)
    except InvalidArgument:
        if origin not in _UNIONS:
            raise
        custom_classes = None
    if custom_classes and all(_is_path(each) or _is_base_model(each) for each in custom_classes):
        return msgspec.json.Decoder(kind, dec_hook=_decode_custom).decode
    # msgspec cannot decode this union as a whole, so try its members one by one.
    if custom_classes != [] and origin in _UNIONS and not any(map(_is_model, members)):
        # Try paths last. A path accepts any string, and normalizes it, so it would change a string
        # that was meant for another member.
        ordered = sorted(members, key=_is_path)
        return partial(_decode_with_first_match, [*map(make_annotation_decoder, ordered)])
    return make_decoder(kind)


def _decode_with_first_match(decoders: Sequence[Callable[[bytes], Any]], data: bytes) -> Any:
    """Returns the result of the first decoder that accepts the data, or raises the first error."""
    errors = []
    for decode in decoders:
        try:
            return decode(data)
        except (msgspec.DecodeError, ValueError) as error:
            errors.append(error)
    raise errors[0]


def _is_base_model(kind: Any) -> bool:
    """Returns whether the class is a pydantic `BaseModel`, as opposed to a pydantic dataclass."""
    return _is_model(kind) and hasattr(kind, "model_validate_json")


def _pydantic_decoder(kind: Any) -> Callable[[bytes], Any]:
    from mqlite.serialization.pydantic_models import build_json_decoder

    return build_json_decoder(sys.modules["pydantic"].TypeAdapter(kind))


_cached_pydantic_decoder: Final = cache(_pydantic_decoder)


def _is_model(kind: Any) -> bool:
    """Returns whether pydantic validates this class: a model or a pydantic dataclass."""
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
        return _cached_pydantic_decoder(kind)(msgspec.json.encode(value))
    except ValueError as error:
        raise ValueError(_describe_error(error)) from None


def _custom_classes(kind: Any) -> list[Any] | None:
    """Returns the classes inside a type that msgspec cannot decode by itself.

    An empty list means that msgspec can decode the whole type. None means that the classes cannot
    be listed: the type is itself a pydantic model, or msgspec refuses to inspect it because of a
    custom class. Raises InvalidArgument for any other unsupported type.
    """
    if _is_model(kind):
        return None
    try:
        pending: list[Any] = [msgspec.inspect.type_info(kind)]
    except TypeError as error:
        if "custom type" in str(error):
            return None
        raise InvalidArgument(f"type cannot be decoded from JSON: {error}") from None
    # Walk msgspec's description of the type. `seen` keeps a recursive type from looping forever.
    found, seen = [], set()
    while pending:
        node = pending.pop()
        if isinstance(node, list | tuple):
            pending += node
        elif isinstance(node, msgspec.inspect.CustomType) or _is_model(getattr(node, "cls", None)):
            found.append(node.cls)
        elif (
            isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in seen
        ):
            seen.add(id(node))
            pending += (getattr(node, name) for name in node.__struct_fields__)
    return found
