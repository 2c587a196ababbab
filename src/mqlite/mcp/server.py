"""The MCP server, which offers the tools through the official SDK. It talks to the host over
standard input and output.
"""

from __future__ import annotations

import io
import re
import sys
from typing import Any, Final

import anyio
from mcp import types
from mcp.server import Server, ServerRequestContext
from mcp.server.mcpserver.exceptions import ToolError
from mcp.server.stdio import stdio_server

from mqlite import __version__
from mqlite.mcp.arguments import arguments_schema
from mqlite.mcp.broker import BrokerClient, tool_error
from mqlite.mcp.forwarding import run_tool
from mqlite.mcp.tool_definition import Tool
from mqlite.mcp.tools import INSTRUCTIONS, TOOLS
from mqlite.runtime.safe_logging import get_logger
from mqlite.wire.codec import MAX_REQUEST_BYTES
from mqlite.wire.contract import RetrySafety

NAME: Final = "mqlite-mcp"

_log: Final = get_logger("mqlite.mcp")
_ID_PATTERN: Final = rb'"id"\s*:\s*(\d+|"[^"\\]*")'
_ID_SEARCH_BYTES: Final = 512
"""The id of an oversized request is searched for in this many bytes at its start and its end."""
_TOOL_BY_NAME: Final = {tool.name: tool for tool in TOOLS}

Context = ServerRequestContext[Any]


def create_server(broker: BrokerClient) -> Server[Any]:
    """Returns a server whose tools forward to `broker`.

    It uses the SDK's low-level `Server`, which advertises only tools, keeps their schemas
    unchanged, and does not alter error messages. The high-level `MCPServer` would prefix each error
    message with "Error executing tool".
    """

    async def list_tools(
        context: Context, params: types.PaginatedRequestParams | None
    ) -> types.ListToolsResult:
        return types.ListToolsResult(tools=[_to_sdk_tool(tool) for tool in TOOLS])

    async def call_tool(
        context: Context, params: types.CallToolRequestParams
    ) -> types.CallToolResult:
        tool = _TOOL_BY_NAME.get(params.name)
        try:
            if tool is None:
                raise tool_error("invalid_argument", f"there is no tool {params.name!r}")
            return _result(await run_tool(broker, tool, params.arguments or {}))
        except ToolError as failure:
            return _result(str(failure), is_error=True)

    return Server(
        NAME,
        version=__version__,
        instructions=INSTRUCTIONS,
        on_list_tools=list_tools,
        on_call_tool=call_tool,
    )


def serve(broker: BrokerClient) -> None:
    """Serves one host on standard input and output, until it closes the input."""
    anyio.run(_serve_stdio, create_server(broker))


class _SizeLimitedStdin(io.StringIO):
    """Reads the host's requests from standard input, one per line, with a size limit. The SDK's own
    reader would load a line of any length into memory."""

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]  # as in StringIO
        """Returns the next line. An oversized one is replaced by an invalid request with the same
        id, so that the SDK responds with an error."""
        line = sys.stdin.buffer.readline(MAX_REQUEST_BYTES + 1)
        if len(line) <= MAX_REQUEST_BYTES:
            return line.decode(errors="replace")
        head, tail = line[:_ID_SEARCH_BYTES], line[-_ID_SEARCH_BYTES:]
        # Discard the rest of the line, but keep its last bytes.
        while line and not line.endswith(b"\n"):
            line = sys.stdin.buffer.readline(MAX_REQUEST_BYTES)
            tail = (tail + line[-_ID_SEARCH_BYTES:])[-_ID_SEARCH_BYTES:]
        _log.warning("a request was over the limit of %d bytes", MAX_REQUEST_BYTES)
        # Look for the top-level id: before the first nested object, or after the last one.
        id_match = re.match(rb"{[^{]*?" + _ID_PATTERN, head) or re.search(
            _ID_PATTERN + rb"[^{}]*}\s*$", tail
        )
        id_ = id_match[1].decode(errors="replace") if id_match else "null"
        return f'{{"jsonrpc": "2.0", "id": {id_}, "method": null}}\n'


async def _serve_stdio(mcp_server: Server[Any]) -> None:
    async with stdio_server(anyio.wrap_file(_SizeLimitedStdin())) as (read_stream, write_stream):
        await mcp_server.run(read_stream, write_stream, mcp_server.create_initialization_options())


def _to_sdk_tool(tool: Tool) -> types.Tool:
    is_read_only = tool.rpc.safety is RetrySafety.READ
    return types.Tool(
        name=tool.name,
        description=tool.description,
        input_schema=arguments_schema(tool.arguments),
        annotations=types.ToolAnnotations(
            read_only_hint=is_read_only,
            destructive_hint=tool.hints.destructive,
            idempotent_hint=is_read_only or tool.hints.idempotent,
            open_world_hint=False,
        ),
    )


def _result(text: str, *, is_error: bool = False) -> types.CallToolResult:
    return types.CallToolResult(
        content=[types.TextContent(type="text", text=text)], is_error=is_error
    )
