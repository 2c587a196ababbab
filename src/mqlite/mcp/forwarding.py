"""What calling a tool does: check the arguments, ask the broker, answer what it says.

The SDK advertises a schema of the arguments and applies none. An agent that misspells an argument
or quotes a number gets an error.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from mcp.server.mcpserver.exceptions import ToolError
from msgspec import inspect
from msgspec.inspect import type_info

from mqlite.errors import InvalidArgument
from mqlite.mcp.broker import MAX_SHOWN, BrokerClient, tool_error
from mqlite.mcp.shortening import SECTIONS, JsonObject, narrowed, shortened
from mqlite.requests.base import Request
from mqlite.requests.checks import json_or_text, json_text
from mqlite.requests.queues import ListQueues
from mqlite.wire.contract import BY_REQUEST, Rpc, Safety

Given = Mapping[str, Any]

_NONE: Final[Mapping[str, Any]] = {}
_CREATED: Final = "{}\n"
_KEY_ID: Final = re.compile(r"[0-9a-f]{32}")


class Hints(NamedTuple):
    """What a tool that changes something does to the broker, as far as a host wants to know before
    it allows a call. `destroys`: no other tool brings back what is gone. `repeats`: the same call
    again changes nothing more."""

    destroys: bool = False
    repeats: bool = False


async def forward(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    return await broker.post(tool.rpc, request)


class Tool(NamedTuple):
    """`request` makes the request's body of checked arguments and may raise InvalidArgument;
    `run` asks the broker, for most tools once."""

    name: str
    rpc: Rpc
    about: str
    arguments: tuple[Argument, ...]
    hints: Hints = Hints()
    request: Callable[[Given], JsonObject] = dict
    run: Callable[[BrokerClient, Tool, JsonObject], Awaitable[str]] = forward


def tool(
    asks: type[Request[Any]],
    about: str,
    required: Mapping[str, str] = _NONE,
    optional: Mapping[str, str] = _NONE,
    kinds: Mapping[str, JsonType] = _NONE,
    shown: Sequence[str] = (),
    **more: Any,
) -> Tool:
    """The tool that makes this request of the broker, and is named after it. Each argument is
    described here. It is of the kind of the request's field, or text where there is none, unless
    `kinds` says more. `shown` are its arguments of `_SHOWN`."""
    asked: Any = type_info(asks)
    known = {field.name: kind_of(field.type) for field in asked.fields} | {**kinds}
    arguments = (
        Argument(name, known.get(name, TEXT), text, described is required)
        for described in (required, optional)
        for name, text in described.items()
    )
    name = re.sub(r"\B([A-Z])", r"_\1", asks.__name__).lower()
    return Tool(
        name, BY_REQUEST[asks], about, (*arguments, *map(_SHOWN.__getitem__, shown)), **more
    )


async def call(broker: BrokerClient, tool: Tool, given: Given) -> str:
    """The broker's response, shortened if it is too long. Raises ToolError."""
    given = _normalized(tool.arguments, given)
    try:
        check(tool.arguments, given)
        given, omitted = narrowed(tool.name, given)
        request = tool.request({name: given[name] for name in given if name not in _SHOWN})
    except InvalidArgument as problem:
        raise tool_error(problem.code, str(problem)) from None
    text = await tool.run(broker, tool, request)
    return shortened(tool.name, text, given, omitted, reads=tool.rpc.safety is Safety.READ)


def _normalized(expected: Sequence[Argument], given: Given) -> Given:
    """Many hosts send null or an empty choice for an argument that the agent left out, and some
    write every number as a float."""
    meant = dict(given)
    for name, kind, _, required in expected:
        value = given.get(name)
        if not required and (value is None or (value == "" and kind.accepted)):
            meant.pop(name, None)
        elif isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
            meant[name] = int(value) if kind is INTEGER else value
    return meant


class _Listed(msgspec.Struct):
    name: str
    kind: str


class _Listing(msgspec.Struct):
    queues: list[_Listed] | None


async def create_missing(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """CreateQueue, unless the queue is there: it would set everything that this tool cannot
    name back to its default. Any other use of the name is for the broker to refuse."""
    listed = await broker.post(BY_REQUEST[ListQueues], {})
    try:
        queues = msgspec.json.decode(listed, type=_Listing).queues or []
    except msgspec.ValidationError:
        raise tool_error(
            "internal", f"ListQueues returned no list of queues: {listed[:MAX_SHOWN]}"
        ) from None
    if any(queue.name == request["name"] and queue.kind == "queue" for queue in queues):
        return _CREATED
    return await forward(broker, tool, request)


async def create_named_key(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """CreateKey. A failure tells the id: by it the key can be found and revoked, if it was
    made after all."""
    try:
        return await forward(broker, tool, request)
    except ToolError as failure:
        if not _KEY_ID.fullmatch(request["id"]):
            raise
        raise ToolError(f"{failure}; key id {request['id']}") from None


async def with_uncounted(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """ListAttempts with the starts that did not count, which an older broker does not know."""
    try:
        return await forward(broker, tool, request | {"uncounted": True})
    except ToolError as failure:
        if "unknown field" not in str(failure):
            raise
    return await forward(broker, tool, request)


def one_message(given: Given) -> JsonObject:
    return {"queue": given["queue"], "messages": [_message(given)]}


def one_job(given: Given) -> JsonObject:
    message = _message(given)
    job = {name: value for name, value in given.items() if name not in message}
    return {"jobs": [job | {"message": message}]}


def _message(given: Given) -> JsonObject:
    message = {name: given[name] for name in ("message_id", "group_id", "subject") if name in given}
    return message | {"body": base64.b64encode(given["body"].encode()).decode()}


def with_result(given: Given) -> JsonObject:
    """A result is given as JSON in a string, so that every argument has one type."""
    request = dict(given)
    if "result" in request:
        request["result"] = json_text(request["result"], "result")
    return request


def with_value(given: Given) -> JsonObject:
    request = dict(given)
    if "value" in request:
        request["value"] = json_or_text(request["value"], "value")
    return request


def with_start(given: Given) -> JsonObject:
    """The argument `offset` selects from a response, so the request's own has another name."""
    return {"offset" if name == "start" else name: value for name, value in given.items()}


def with_reason(given: Given) -> JsonObject:
    request = dict(given)
    if "reason" in request:
        request["dead_letter_reason"] = request.pop("reason")
    return request


def bounded(given: Given) -> JsonObject:
    """To the broker, no `max` and a `max` of 0 are everything; before it is deleted for good
    that has to be said."""
    everything, most = given.get("all", False), given.get("max")
    if everything and most is not None:
        raise InvalidArgument("max and all are mutually exclusive")
    if not everything and (most is None or most < 1):
        raise InvalidArgument(
            "max must be 1 or more; to delete every dead letter of the queue, give all: true"
        )
    return {name: value for name, value in given.items() if name != "all"}


_MAX_INTEGER: Final = 2**63 - 1


class JsonType(NamedTuple):
    """A JSON type and the words for it in an error; of an array also the kind of its items, of
    a closed vocabulary its words."""

    type: str
    words: str
    items: JsonType | None = None
    accepted: Sequence[str] = ()

    def schema(self) -> dict[str, Any]:
        schema: dict[str, Any] = {"type": self.type}
        if self.items:
            schema["items"] = self.items.schema()
        if self.accepted:
            schema["enum"] = list(self.accepted)
        return schema


TEXT: Final = JsonType("string", "a string")
INTEGER: Final = JsonType("integer", "an integer")
SWITCH: Final = JsonType("boolean", "true or false")


def one_of(accepted: Sequence[str]) -> JsonType:
    return JsonType("string", f"one of {', '.join(accepted)}", accepted=accepted)


def array_of(items: JsonType) -> JsonType:
    return JsonType("array", f"an array, each item {items.words}", items)


def kind_of(field: inspect.Type) -> JsonType:
    """The kind of a request's field; what tools do not offer is taken for text."""
    match field:
        case inspect.IntType():
            return INTEGER
        case inspect.ListType():
            return array_of(kind_of(field.item_type))
        case _:
            return TEXT


class Argument(NamedTuple):
    name: str
    kind: JsonType
    about: str
    required: bool = True


_SHOWN: Final = {
    name: Argument(name, kind, about, required=False)
    for name, kind, about in (
        ("section", one_of(SECTIONS), "Only this part of the snapshot."),
        ("offset", INTEGER, "Skip this many items, to continue a result that was shortened."),
        ("full", SWITCH, "true: do not shorten the result, however long it is."),
    )
}
"""The arguments that select from the response. The broker does not get them."""


def schema(expected: Sequence[Argument]) -> dict[str, Any]:
    """The JSON schema of an object with these arguments and no others."""
    return {
        "type": "object",
        "properties": {
            argument.name: {**argument.kind.schema(), "description": argument.about}
            for argument in expected
        },
        "required": [argument.name for argument in expected if argument.required],
        "additionalProperties": False,
    }


def check(expected: Sequence[Argument], given: Mapping[str, Any]) -> None:
    """Raise InvalidArgument, naming the argument that is unknown, missing, mistyped or not of
    its vocabulary. No value is repeated: it may be a secret."""
    known = {argument.name: argument for argument in expected}
    for name, value in given.items():
        if name not in known:
            accepted = ", ".join(known) or "none"
            raise InvalidArgument(f"unknown argument {name!r}; this tool takes {accepted}")
        _check_kind(name, known[name].kind, value)
    for name, argument in known.items():
        if argument.required and name not in given:
            raise InvalidArgument(f"{name} is missing; it must be {argument.kind.words}")


def _check_kind(name: str, kind: JsonType, value: object) -> None:
    found = _type_of(value)
    if found != kind.type:
        raise InvalidArgument(f"{name} must be {kind.words}, got {found}")
    if kind.accepted and value not in kind.accepted:
        raise InvalidArgument(f"{name} must be {kind.words}")
    if kind.items and isinstance(value, list):
        for position, item in enumerate(value):
            _check_kind(f"{name}[{position}]", kind.items, item)


def _type_of(value: object) -> str:
    """The JSON type of a value, or why it is none that a broker can read."""
    match value:
        case bool():
            return "boolean"
        case int():
            return "integer" if abs(value) <= _MAX_INTEGER else "a number beyond 64 bits"
        case float():
            return "a number with a fraction or an exponent"
        case str():
            return "string" if _encodable(value) else "text with a lone surrogate"
        case list():
            return "array"
        case None:
            return "null"
        case _:
            return "object"


def _encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
