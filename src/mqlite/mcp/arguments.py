"""The arguments of MCP tools: their JSON types, their schema and their validation.

The MCP SDK advertises a tool's schema but does not enforce it. This module enforces it, so that an
agent that misspells an argument or quotes a number gets an error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec import inspect

from mqlite.errors import InvalidArgument

ToolArguments = Mapping[str, Any]
"""The values that the agent passes in one call, by argument name."""

_MAX_INTEGER: Final = 2**63 - 1
# From this magnitude on, floats can no longer represent every integer.
_EXACT_FLOAT_LIMIT: Final = 2**53


class JsonType(NamedTuple):
    type: str
    """The type's name in JSON Schema, such as "integer"."""
    error_phrase: str
    """How an error message names the type, as in "max must be an integer"."""
    item_type: JsonType | None = None
    """The type of an array's items, or of an object's values."""
    enum_values: Sequence[str] = ()
    """If not empty, the only values that are allowed."""

    def to_schema(self) -> dict[str, Any]:
        schema: dict[str, Any] = {"type": self.type}
        if self.item_type:
            schema["items" if self.type == "array" else "additionalProperties"] = (
                self.item_type.to_schema()
            )
        if self.enum_values:
            schema["enum"] = list(self.enum_values)
        return schema


STRING: Final = JsonType("string", "a string")
INTEGER: Final = JsonType("integer", "an integer")
BOOLEAN: Final = JsonType("boolean", "true or false")


def one_of(values: Sequence[str]) -> JsonType:
    return JsonType("string", f"one of {', '.join(values)}", enum_values=values)


def array_of(item_type: JsonType) -> JsonType:
    return JsonType("array", f"an array, each item {item_type.error_phrase}", item_type=item_type)


def json_type_of_field(field: inspect.Type) -> JsonType:
    """Returns the JSON type of a request's field. Types other than integers, lists and dicts are
    treated as strings."""
    match field:
        case inspect.IntType():
            return INTEGER
        case inspect.ListType():
            return array_of(json_type_of_field(field.item_type))
        case inspect.DictType():
            return JsonType("object", "an object of strings", item_type=STRING)
        case _:
            return STRING


class Argument(NamedTuple):
    """The declaration of one argument of a tool."""

    name: str
    json_type: JsonType
    description: str
    """The explanation that the agent reads."""
    required: bool = True


def arguments_schema(declared: Sequence[Argument]) -> dict[str, Any]:
    """Returns the JSON schema of an object with exactly these arguments."""
    return {
        "type": "object",
        "properties": {
            argument.name: {**argument.json_type.to_schema(), "description": argument.description}
            for argument in declared
        },
        "required": [argument.name for argument in declared if argument.required],
        "additionalProperties": False,
    }


def normalize_arguments(declared: Sequence[Argument], arguments: ToolArguments) -> ToolArguments:
    """Corrects for two habits of MCP hosts.

    Many hosts send null for an omitted optional argument, or "" if it is an enum. Such arguments
    are dropped. Some hosts write every number as a float. Where an integer is expected, a whole
    float becomes an int, if it is small enough to be exact.
    """
    normalized = dict(arguments)
    for argument in declared:
        value = arguments.get(argument.name)
        means_omitted = value is None or (value == "" and argument.json_type.enum_values)
        if means_omitted and not argument.required:
            normalized.pop(argument.name, None)
        elif argument.json_type is INTEGER and isinstance(value, float) and _is_exact_int(value):
            normalized[argument.name] = int(value)
    return normalized


def _is_exact_int(number: float) -> bool:
    return number.is_integer() and abs(number) < _EXACT_FLOAT_LIMIT


def check_arguments(declared: Sequence[Argument], arguments: ToolArguments) -> None:
    """Raises InvalidArgument for an argument that is unknown, missing, of the wrong type or not an
    accepted value. The message never quotes a value, which may be a secret."""
    declared_by_name = {argument.name: argument for argument in declared}
    for name, value in arguments.items():
        if name not in declared_by_name:
            accepted = ", ".join(declared_by_name) or "none"
            raise InvalidArgument(f"unknown argument {name!r}; this tool takes {accepted}")
        _check_json_type(name, declared_by_name[name].json_type, value)
    for name, argument in declared_by_name.items():
        if argument.required and name not in arguments:
            raise InvalidArgument(
                f"{name} is missing; it must be {argument.json_type.error_phrase}"
            )


def _check_json_type(name: str, expected: JsonType, value: object) -> None:
    actual_type = _describe_value_type(value)
    if actual_type != expected.type:
        raise InvalidArgument(f"{name} must be {expected.error_phrase}, got {actual_type}")
    if expected.enum_values and value not in expected.enum_values:
        raise InvalidArgument(f"{name} must be {expected.error_phrase}")
    if expected.item_type and isinstance(value, list):
        for position, item in enumerate(value):
            _check_json_type(f"{name}[{position}]", expected.item_type, item)
    if expected.item_type and isinstance(value, dict):
        for key, item in value.items():
            _check_json_type(f"a key of {name}", STRING, key)
            _check_json_type(f"a value of {name}", expected.item_type, item)


def _describe_value_type(value: object) -> str:
    """Returns the JSON type of a value, or a description of why the broker could not read it."""
    match value:
        case bool():
            return "boolean"
        case int():
            return "integer" if abs(value) <= _MAX_INTEGER else "a number beyond 64 bits"
        case float():
            return "a number with a fraction or an exponent"
        case str():
            return "string" if _is_encodable_as_utf8(value) else "text with a lone surrogate"
        case list():
            return "array"
        case None:
            return "null"
        case _:
            return "object"


def _is_encodable_as_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
