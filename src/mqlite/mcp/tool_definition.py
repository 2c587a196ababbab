"""Describes an MCP tool: the broker operation that it calls, and the arguments that it takes.

`define_tool` derives most of that from the operation's request class.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec.inspect import type_info

from mqlite.mcp.arguments import (
    BOOLEAN,
    INTEGER,
    STRING,
    Argument,
    JsonType,
    ToolArguments,
    json_type_of_field,
    one_of,
)
from mqlite.mcp.broker import BrokerClient
from mqlite.mcp.shortening import OBSERVE_SECTIONS, JsonObject
from mqlite.requests.base import Request
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE, Rpc

DISPLAY_ARGUMENTS: Final = {
    name: Argument(name, json_type, description, required=False)
    for name, json_type, description in (
        ("section", one_of(OBSERVE_SECTIONS), "Only this part of the snapshot."),
        ("offset", INTEGER, "Skip this many items, to continue a result that was shortened."),
        ("full", BOOLEAN, "true: do not shorten the result, however long it is."),
    )
}
"""The arguments with which the agent chooses how much of a response it sees. They are not sent to
the broker."""

_EMPTY: Final[Mapping[str, Any]] = {}


class Hints(NamedTuple):
    """The effects of a tool that changes something. The MCP host uses them to decide whether to
    allow a call.
    """

    destructive: bool = False
    """Whether the change is one that no other tool can undo."""
    idempotent: bool = False
    """Whether repeating the call changes nothing more."""


async def send_unchanged(broker: BrokerClient, tool: Tool, request: JsonObject) -> str:
    """The default `Tool.send_request`."""
    return await broker.post(tool.rpc, request)


class Tool(NamedTuple):
    name: str
    rpc: Rpc
    """The broker operation that the tool calls."""
    description: str
    """The explanation that the agent reads."""
    arguments: tuple[Argument, ...]
    hints: Hints = Hints()
    build_request: Callable[[ToolArguments], JsonObject] = dict
    """Converts validated arguments to the request, and may raise InvalidArgument. By default the
    arguments are the request."""
    send_request: Callable[[BrokerClient, Tool, JsonObject], Awaitable[str]] = send_unchanged
    """Sends the request to the broker, and returns the response's JSON text."""


def define_tool(
    request_type: type[Request[Any]],
    description: str,
    *,
    required: Mapping[str, str] = _EMPTY,
    optional: Mapping[str, str] = _EMPTY,
    argument_types: Mapping[str, JsonType] = _EMPTY,
    display_arguments: Sequence[str] = (),
    **tool_fields: Any,
) -> Tool:
    """Defines the tool for a request class, and names it after that class.

    - `required` and `optional` map argument names to descriptions.
    - `argument_types` overrides JSON types. By default an argument has the type of the request's
      field with the same name, or is a string if there is no such field.
    - `display_arguments` names the `DISPLAY_ARGUMENTS` that the tool takes.
    - `tool_fields` are passed on to `Tool`: `hints`, `build_request` and `send_request`.
    """
    request_info: Any = type_info(request_type)
    json_types = {field.name: json_type_of_field(field.type) for field in request_info.fields}
    json_types.update(argument_types)

    def declare_arguments(descriptions: Mapping[str, str], *, required: bool) -> list[Argument]:
        return [
            Argument(name, json_types.get(name, STRING), argument_description, required=required)
            for name, argument_description in descriptions.items()
        ]

    return Tool(
        name=_to_snake_case(request_type.__name__),
        rpc=RPC_BY_REQUEST_TYPE[request_type],
        description=description,
        arguments=(
            *declare_arguments(required, required=True),
            *declare_arguments(optional, required=False),
            *(DISPLAY_ARGUMENTS[name] for name in display_arguments),
        ),
        **tool_fields,
    )


def _to_snake_case(class_name: str) -> str:
    return re.sub(r"\B([A-Z])", r"_\1", class_name).lower()
