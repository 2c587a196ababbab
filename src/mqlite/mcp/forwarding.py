"""Runs a tool call: validates the arguments, sends the request to the broker and returns its
response.

The MCP SDK advertises the arguments' schema but does not enforce it. This module enforces it, so
that an agent that misspells an argument or quotes a number gets an error.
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
from mqlite.mcp.broker import MAX_QUOTED_CHARS, BrokerClient, tool_error
from mqlite.mcp.shortening import OBSERVE_SECTIONS, JsonObject, limit_arguments, shorten_result
from mqlite.requests.base import Request
from mqlite.requests.checks import parse_json, parse_json_or_text
from mqlite.requests.queues import ListQueues
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE, RetrySafety, Rpc

ToolArguments = Mapping[str, Any]

_EMPTY: Final[Mapping[str, Any]] = {}
_EMPTY_RESPONSE: Final = "{}\n"
_KEY_ID: Final = re.compile(r"[0-9a-f]{32}")


class Hints(NamedTuple):
    """The effects of a tool that changes something. An MCP host, the program that runs the agent,
    uses them to decide whether to allow a call.

    `destructive` means that no other tool can undo the change. `idempotent` means that repeating
    the call changes nothing more.
    """

    destructive: bool = False
    idempotent: bool = False


async def forward(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """The default `Tool.run`: sends the request unchanged."""
    return await broker.post(tool.rpc, request)


class Tool(NamedTuple):
    """An MCP tool. `rpc` is the broker operation that it calls, and `description` is its description for
    the agent.

    `build_request` builds the request body from validated arguments, and may raise InvalidArgument; by
    default the arguments are the body. `send_request` sends the body to the broker, for most tools in a
    single request. This module defines the functions that tools use in place of these defaults.
    """

    name: str
    rpc: Rpc
    description: str
    arguments: tuple[Argument, ...]
    hints: Hints = Hints()
    build_request: Callable[[ToolArguments], JsonObject] = dict
    send_request: Callable[[BrokerClient, Tool, JsonObject], Awaitable[str]] = forward


def define_tool(
    request_type: type[Request[Any]],
    about: str,
    required: Mapping[str, str] = _EMPTY,
    optional: Mapping[str, str] = _EMPTY,
    argument_types: Mapping[str, JsonType] = _EMPTY,
    display_arguments: Sequence[str] = (),
    **tool_fields: Any,
) -> Tool:
    """Defines the tool for a request type, and names it after that type.

    - `required` and `optional` map argument names to descriptions.
    - `argument_types` maps argument names to JSON types. By default an argument has the type of the
      request's field, or is a string if there is no such field.
    - `display_arguments` lists the `_DISPLAY_ARGUMENTS` that the tool takes.
    - `tool_fields` are further fields of the `Tool`.
    """
    request_info: Any = type_info(request_type)
    json_types = {field.name: json_type_of(field.type) for field in request_info.fields} | {
        **argument_types
    }
    arguments = (
        Argument(name, json_types.get(name, STRING), text, required=descriptions is required)
        for descriptions in (required, optional)
        for name, text in descriptions.items()
    )
    # Convert the class name to snake case: `ListQueues` becomes `list_queues`.
    name = re.sub(r"\B([A-Z])", r"_\1", request_type.__name__).lower()
    return Tool(
        name,
        RPC_BY_REQUEST_TYPE[request_type],
        about,
        (*arguments, *map(_DISPLAY_ARGUMENTS.__getitem__, display_arguments)),
        **tool_fields,
    )


async def call(broker: BrokerClient, tool: Tool, tool_arguments: ToolArguments) -> str:
    """Runs a tool and returns the broker's response, shortened if it is too long. Raises
    ToolError."""
    tool_arguments = _normalized(tool.arguments, tool_arguments)
    try:
        check_arguments(tool.arguments, tool_arguments)
        # `limit_arguments` reduces a request whose response would be too long. `omitted` holds notes that
        # tell the agent what was left out.
        tool_arguments, omitted = limit_arguments(tool.name, tool_arguments)
        request = tool.build_request(
            {
                name: tool_arguments[name]
                for name in tool_arguments
                if name not in _DISPLAY_ARGUMENTS
            }
        )
    except InvalidArgument as problem:
        raise tool_error(problem.code, str(problem)) from None
    text = await tool.send_request(broker, tool, request)
    return shorten_result(
        tool.name, text, tool_arguments, omitted, read_only=tool.rpc.safety is RetrySafety.READ
    )


def _normalized(expected: Sequence[Argument], tool_arguments: ToolArguments) -> ToolArguments:
    """Undoes two habits of MCP hosts:

    - Many send null for an omitted optional argument, or "" if it is an enum. Such arguments are
      dropped.
    - Some write every number as a float. Where an integer is expected, a whole float becomes an
      int, if it is small enough to be exact.
    """
    normalized = dict(tool_arguments)
    for name, json_type, _, required in expected:
        value = tool_arguments.get(name)
        if not required and (value is None or (value == "" and json_type.enum_values)):
            normalized.pop(name, None)
        elif isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
            normalized[name] = int(value) if json_type is INTEGER else value
    return normalized


class _ListedQueue(msgspec.Struct):
    name: str
    kind: str


class _QueueListing(msgspec.Struct):
    queues: list[_ListedQueue] | None


async def create_queue_if_missing(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """Sends CreateQueue only if the queue does not exist, because that request would reset an
    existing queue's settings. If a topic or subscription has the name, the broker reports the
    conflict."""
    response_text = await broker.post(RPC_BY_REQUEST_TYPE[ListQueues], {})
    try:
        queues = msgspec.json.decode(response_text, type=_QueueListing).queues or []
    except msgspec.ValidationError:
        raise tool_error(
            "internal", f"ListQueues returned no list of queues: {response_text[:MAX_QUOTED_CHARS]}"
        ) from None
    if any(queue.name == request["name"] and queue.kind == "queue" for queue in queues):
        return _EMPTY_RESPONSE
    return await forward(broker, tool, request)


async def create_named_key(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """Sends CreateKey, which creates an access key. An error includes the key's id, so that the
    agent can find and revoke a key that was created despite the error."""
    try:
        return await forward(broker, tool, request)
    except ToolError as failure:
        # Do not quote a malformed id.
        if not _KEY_ID.fullmatch(request["id"]):
            raise
        raise ToolError(f"{failure}; key id {request['id']}") from None


async def list_attempts_including_uncounted(
    broker: BrokerClient, tool: Tool, request: JsonObject
) -> str:
    """Sends ListAttempts, and asks it to include the runs that did not count as attempts, such as
    snoozes. If the broker does not know the `uncounted` field, the request is repeated without
    it."""
    try:
        return await forward(broker, tool, request | {"uncounted": True})
    except ToolError as failure:
        if "unknown field" not in str(failure):
            raise
    return await forward(broker, tool, request)


def build_send_request(tool_arguments: ToolArguments) -> JsonObject:
    """Builds the request of the `send` tool."""
    return {"queue": tool_arguments["queue"], "messages": [_message(tool_arguments)]}


def build_enqueue_request(tool_arguments: ToolArguments) -> JsonObject:
    """Builds the request of the `enqueue` tool, with the message's fields nested in the job."""
    message = _message(tool_arguments)
    job = {name: value for name, value in tool_arguments.items() if name not in message}
    return {"jobs": [job | {"message": message}]}


def _message(tool_arguments: ToolArguments) -> JsonObject:
    message = {
        name: tool_arguments[name]
        for name in ("message_id", "group_id", "subject")
        if name in tool_arguments
    }
    return message | {"body": base64.b64encode(tool_arguments["body"].encode()).decode()}


def decode_result_argument(tool_arguments: ToolArguments) -> JsonObject:
    """Decodes the `result` argument. A result may be any JSON value, but each argument must have a
    single type, so the agent passes the JSON in a string."""
    request = dict(tool_arguments)
    if "result" in request:
        request["result"] = parse_json(request["result"], "result")
    return request


def decode_value_argument(tool_arguments: ToolArguments) -> JsonObject:
    """Decodes the `value` argument as JSON, or else keeps it as text."""
    request = dict(tool_arguments)
    if "value" in request:
        request["value"] = parse_json_or_text(request["value"], "value")
    return request


def rename_start_argument(tool_arguments: ToolArguments) -> JsonObject:
    """Renames the `start` argument to the request's `offset`. As a tool argument, `offset` already
    pages through a shortened response."""
    return {"offset" if name == "start" else name: value for name, value in tool_arguments.items()}


def rename_reason_argument(tool_arguments: ToolArguments) -> JsonObject:
    """Renames the `reason` argument to the request's `dead_letter_reason`."""
    request = dict(tool_arguments)
    if "reason" in request:
        request["dead_letter_reason"] = request.pop("reason")
    return request


def build_purge_request(tool_arguments: ToolArguments) -> JsonObject:
    """Builds the request of the `purge` tool, which requires either a positive `max` or `all`. The
    broker deletes every dead letter if `max` is missing or zero, and that must not happen by
    accident."""
    everything, maximum = tool_arguments.get("all", False), tool_arguments.get("max")
    if everything and maximum is not None:
        raise InvalidArgument("max and all are mutually exclusive")
    if not everything and (maximum is None or maximum < 1):
        raise InvalidArgument(
            "max must be 1 or more; to delete every dead letter of the queue, give all: true"
        )
    return {name: value for name, value in tool_arguments.items() if name != "all"}


_MAX_INTEGER: Final = 2**63 - 1


class JsonType(NamedTuple):
    """An argument's JSON type. `description` names it in errors, `items` is an array's item type,
    and `enum_values` lists an enum's values."""

    type: str
    description: str
    items: JsonType | None = None
    enum_values: Sequence[str] = ()

    def schema(self) -> dict[str, Any]:
        schema: dict[str, Any] = {"type": self.type}
        if self.items:
            schema["items"] = self.items.schema()
        if self.enum_values:
            schema["enum"] = list(self.enum_values)
        return schema


STRING: Final = JsonType("string", "a string")
INTEGER: Final = JsonType("integer", "an integer")
BOOLEAN: Final = JsonType("boolean", "true or false")


def one_of(accepted: Sequence[str]) -> JsonType:
    return JsonType("string", f"one of {', '.join(accepted)}", enum_values=accepted)


def array_of(items: JsonType) -> JsonType:
    return JsonType("array", f"an array, each item {items.description}", items)


def json_type_of(field: inspect.Type) -> JsonType:
    """Returns the JSON type of a request's field. Types other than integers and lists are treated
    as strings."""
    match field:
        case inspect.IntType():
            return INTEGER
        case inspect.ListType():
            return array_of(json_type_of(field.item_type))
        case _:
            return STRING


class Argument(NamedTuple):
    name: str
    json_type: JsonType
    description: str
    required: bool = True


_DISPLAY_ARGUMENTS: Final = {
    name: Argument(name, kind, about, required=False)
    for name, kind, about in (
        ("section", one_of(OBSERVE_SECTIONS), "Only this part of the snapshot."),
        ("offset", INTEGER, "Skip this many items, to continue a result that was shortened."),
        ("full", BOOLEAN, "true: do not shorten the result, however long it is."),
    )
}
"""The arguments that select part of the response. They are not sent to the broker."""


def arguments_schema(expected: Sequence[Argument]) -> dict[str, Any]:
    """Returns the JSON schema of an object with exactly these arguments."""
    return {
        "type": "object",
        "properties": {
            argument.name: {**argument.json_type.schema(), "description": argument.description}
            for argument in expected
        },
        "required": [argument.name for argument in expected if argument.required],
        "additionalProperties": False,
    }


def check_arguments(expected: Sequence[Argument], tool_arguments: Mapping[str, Any]) -> None:
    """Raises InvalidArgument for an argument that is unknown, missing, of the wrong type or not an
    accepted value. The message never quotes a value, which may be a secret."""
    expected_by_name = {argument.name: argument for argument in expected}
    for name, value in tool_arguments.items():
        if name not in expected_by_name:
            accepted = ", ".join(expected_by_name) or "none"
            raise InvalidArgument(f"unknown argument {name!r}; this tool takes {accepted}")
        _check_json_type(name, expected_by_name[name].json_type, value)
    for name, argument in expected_by_name.items():
        if argument.required and name not in tool_arguments:
            raise InvalidArgument(f"{name} is missing; it must be {argument.json_type.description}")


def _check_json_type(name: str, expected: JsonType, value: object) -> None:
    actual_type = _type_of(value)
    if actual_type != expected.type:
        raise InvalidArgument(f"{name} must be {expected.description}, got {actual_type}")
    if expected.enum_values and value not in expected.enum_values:
        raise InvalidArgument(f"{name} must be {expected.description}")
    if expected.items and isinstance(value, list):
        for position, item in enumerate(value):
            _check_json_type(f"{name}[{position}]", expected.items, item)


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
