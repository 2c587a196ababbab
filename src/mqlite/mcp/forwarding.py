"""Runs a tool call: validates the arguments, sends the request to the broker and returns its
response.

The SDK advertises the arguments' schema but does not enforce it. So this module does, and an agent
that misspells an argument or quotes a number gets an error.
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
    """The effects of a tool that changes something, by which an MCP host decides whether to allow a
    call.

    `destructive`: no other tool can undo it. `idempotent`: repeating the call changes nothing more.
    """

    destructive: bool = False
    idempotent: bool = False


async def forward(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    return await broker.post(tool.rpc, request)


class Tool(NamedTuple):
    """An MCP tool.

    `request` builds the request body from validated arguments, and may raise InvalidArgument. `run`
    sends it to the broker, for most tools in a single request.
    """

    name: str
    rpc: Rpc
    about: str
    arguments: tuple[Argument, ...]
    hints: Hints = Hints()
    request: Callable[[Given], JsonObject] = dict
    run: Callable[[BrokerClient, Tool, JsonObject], Awaitable[str]] = forward


def tool(
    request_type: type[Request[Any]],
    about: str,
    required: Mapping[str, str] = _NONE,
    optional: Mapping[str, str] = _NONE,
    kinds: Mapping[str, JsonType] = _NONE,
    shown: Sequence[str] = (),
    **more: Any,
) -> Tool:
    """Defines the tool for a request type, and names it after that type.

    `required` and `optional` map argument names to descriptions. An argument's JSON type comes from
    `kinds`, or else from the request's field, and defaults to a string. `shown` lists the tool's
    arguments from `_DISPLAY_ARGUMENTS`.
    """
    info: Any = type_info(request_type)
    known = {field.name: kind_of(field.type) for field in info.fields} | {**kinds}
    arguments = (
        Argument(name, known.get(name, TEXT), text, described is required)
        for described in (required, optional)
        for name, text in described.items()
    )
    name = re.sub(r"\B([A-Z])", r"_\1", request_type.__name__).lower()
    return Tool(
        name,
        BY_REQUEST[request_type],
        about,
        (*arguments, *map(_DISPLAY_ARGUMENTS.__getitem__, shown)),
        **more,
    )


async def call(broker: BrokerClient, tool: Tool, given: Given) -> str:
    """Runs a tool and returns the broker's response, shortened if it is too long. Raises
    ToolError."""
    given = _normalized(tool.arguments, given)
    try:
        check(tool.arguments, given)
        given, omitted = narrowed(tool.name, given)
        request = tool.request(
            {name: given[name] for name in given if name not in _DISPLAY_ARGUMENTS}
        )
    except InvalidArgument as problem:
        raise tool_error(problem.code, str(problem)) from None
    text = await tool.run(broker, tool, request)
    return shortened(tool.name, text, given, omitted, reads=tool.rpc.safety is Safety.READ)


def _normalized(expected: Sequence[Argument], given: Given) -> Given:
    """Drops optional arguments that are null or an empty choice, and converts whole floats to
    integers. Many hosts send those for omitted arguments, and some write every number as a
    float."""
    normalized = dict(given)
    for name, kind, _, required in expected:
        value = given.get(name)
        if not required and (value is None or (value == "" and kind.accepted)):
            normalized.pop(name, None)
        elif isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
            normalized[name] = int(value) if kind is INTEGER else value
    return normalized


class _Listed(msgspec.Struct):
    name: str
    kind: str


class _Listing(msgspec.Struct):
    queues: list[_Listed] | None


async def create_missing(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """Sends CreateQueue only if the queue does not exist, because it would reset an existing
    queue's settings. If a topic or subscription has the name, the broker reports the conflict."""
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
    """Sends CreateKey. An error includes the key's id, so that the agent can find and revoke a key
    that was created after all."""
    try:
        return await forward(broker, tool, request)
    except ToolError as failure:
        if not _KEY_ID.fullmatch(request["id"]):
            raise
        raise ToolError(f"{failure}; key id {request['id']}") from None


async def with_uncounted(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """Sends ListAttempts, including starts that did not count as attempts. Retries without them if
    the broker is too old for that."""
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
    """Decodes the `result` argument, which is JSON in a string so that every argument has a single
    type."""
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
    """Renames the `start` argument to the request's `offset`. As a tool argument, `offset` already
    pages through a shortened response."""
    return {"offset" if name == "start" else name: value for name, value in given.items()}


def with_reason(given: Given) -> JsonObject:
    request = dict(given)
    if "reason" in request:
        request["dead_letter_reason"] = request.pop("reason")
    return request


def bounded(given: Given) -> JsonObject:
    """Requires a purge to have either a positive `max` or `all`. The broker treats a missing or
    zero `max` as everything, and that must not happen by accident."""
    everything, maximum = given.get("all", False), given.get("max")
    if everything and maximum is not None:
        raise InvalidArgument("max and all are mutually exclusive")
    if not everything and (maximum is None or maximum < 1):
        raise InvalidArgument(
            "max must be 1 or more; to delete every dead letter of the queue, give all: true"
        )
    return {name: value for name, value in given.items() if name != "all"}


_MAX_INTEGER: Final = 2**63 - 1


class JsonType(NamedTuple):
    """An argument's JSON type. `description` names it in errors, `items` is an array's item type,
    and `accepted` lists an enum's values."""

    type: str
    description: str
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
    return JsonType("array", f"an array, each item {items.description}", items)


def kind_of(field: inspect.Type) -> JsonType:
    """Returns the JSON type of a request's field. Types other than integers and lists are treated
    as strings."""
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


_DISPLAY_ARGUMENTS: Final = {
    name: Argument(name, kind, about, required=False)
    for name, kind, about in (
        ("section", one_of(SECTIONS), "Only this part of the snapshot."),
        ("offset", INTEGER, "Skip this many items, to continue a result that was shortened."),
        ("full", SWITCH, "true: do not shorten the result, however long it is."),
    )
}
"""The arguments that select part of the response. They are not sent to the broker."""


def schema(expected: Sequence[Argument]) -> dict[str, Any]:
    """Returns the JSON schema of an object with exactly these arguments."""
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
    """Raises InvalidArgument for an argument that is unknown, missing, of the wrong type or not an
    accepted value. The message never quotes a value, which may be a secret."""
    known = {argument.name: argument for argument in expected}
    for name, value in given.items():
        if name not in known:
            accepted = ", ".join(known) or "none"
            raise InvalidArgument(f"unknown argument {name!r}; this tool takes {accepted}")
        _check_kind(name, known[name].kind, value)
    for name, argument in known.items():
        if argument.required and name not in given:
            raise InvalidArgument(f"{name} is missing; it must be {argument.kind.description}")


def _check_kind(name: str, kind: JsonType, value: object) -> None:
    found = _type_of(value)
    if found != kind.type:
        raise InvalidArgument(f"{name} must be {kind.description}, got {found}")
    if kind.accepted and value not in kind.accepted:
        raise InvalidArgument(f"{name} must be {kind.description}")
    if kind.items and isinstance(value, list):
        for position, item in enumerate(value):
            _check_kind(f"{name}[{position}]", kind.items, item)


def _type_of(value: object) -> str:
    """Returns the JSON type of a value, or a description of why the broker could not read it."""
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
