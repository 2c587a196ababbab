"""A Model Context Protocol (MCP) server that offers AI agents a broker's operations as tools.

`server` speaks the protocol through the official SDK, `tools` defines the tools, and `forwarding`
turns each tool call into an HTTP request to the broker.

The *host* is the program that runs the agent. Each tool is named after its request class: `GetJob`
becomes `get_job`. The strings in a tool's definition are the descriptions that the agent reads.
"""
