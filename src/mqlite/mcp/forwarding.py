"""Runs one call of an MCP tool, by forwarding it to the broker as an HTTP request."""

from __future__ import annotations

from mqlite.errors import InvalidArgument
from mqlite.mcp.arguments import (
    ToolArguments,
    check_arguments,
    normalize_arguments,
)
from mqlite.mcp.broker import BrokerClient, tool_error
from mqlite.mcp.shortening import limit_deferred_batch, shorten_result
from mqlite.mcp.tool_definition import DISPLAY_ARGUMENTS, Tool
from mqlite.wire.contract import RetrySafety


async def run_tool(broker: BrokerClient, tool: Tool, arguments: ToolArguments) -> str:
    """Validates the agent's arguments, sends the tool's request, and returns the broker's JSON
    response, shortened if it is too long. Raises ToolError."""
    arguments = normalize_arguments(tool.arguments, arguments)
    try:
        check_arguments(tool.arguments, arguments)
        # A `receive_deferred` call is cut down to as many messages as fit into a result. The notes
        # tell the agent what was left out.
        arguments, omission_notes = limit_deferred_batch(tool.name, arguments)
        # Display arguments, such as `full`, only control how the response is shortened.
        request_arguments = {
            name: value for name, value in arguments.items() if name not in DISPLAY_ARGUMENTS
        }
        request = tool.build_request(request_arguments)
    except InvalidArgument as error:
        raise tool_error(error.code, str(error)) from None
    response_text = await tool.send_request(broker, tool, request)
    is_read_only = tool.rpc.safety is RetrySafety.READ
    return shorten_result(
        tool.name, response_text, arguments, omission_notes, read_only=is_read_only
    )
