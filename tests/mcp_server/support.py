"""An agent that calls tools, and what it may ask of a broker."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import anyio
from mcp import Client
from mcp.types import CallToolResult, TextContent

from client.stub import Answer
from mqlite.client.target import ClientConfig
from mqlite.mcp.broker import BrokerClient
from mqlite.mcp.server import create_server

TOKEN = "mqk_for_the_tests_of_mcp"

EXAMPLES: dict[str, dict[str, Any]] = {
    "observe": {},
    "list_stats": {},
    "list_queues": {},
    "create_queue": {"name": "q"},
    "delete_queue": {"name": "q", "force": True},
    "subscribe": {"topic": "t", "name": "s", "expr": "true", "ttl_ms": 5},
    "list_subscriptions": {"topic": "t", "after": "00", "limit": 3, "include_deleting": True},
    "delete_subscription": {"topic": "t", "name": "s", "force": True},
    "send": {"queue": "q", "body": "hello", "message_id": "m1", "group_id": "g1"},
    "receive": {"queue": "q", "max_messages": 7, "wait_time_ms": 50},
    "complete": {"queue": "q", "seq_number": 5, "lock_token": "t", "result": "[1]"},
    "abandon": {"queue": "q", "seq_number": 5, "lock_token": "t", "delay_ms": 1500, "error": "x"},
    "reject": {"queue": "q", "seq_number": 5, "lock_token": "t", "reason": "bad"},
    "renew": {"queue": "q", "seq_number": 5, "lock_token": "t"},
    "defer": {"queue": "q", "seq_number": 5, "lock_token": "t"},
    "receive_deferred": {"queue": "q", "seq_numbers": [5, 6]},
    "peek": {
        "queue": "q",
        "state": "active",
        "max": 3,
        "from_seq": 1,
        "newest_first": False,
        "expr": "true",
        "explain": True,
        "failure_group": "g",
    },
    "failures": {"queue": "q", "seq_number": 5},
    "stats": {"queue": "q"},
    "update_message": {
        "queue": "q",
        "seq_number": 5,
        "expected": {"body": "b2xk"},
        "body": "new",
        "subject": "s",
        "properties": {"a": "1"},
        "unset": ["b"],
    },
    "redrive": {"queue": "q", "max": 4, "seq_numbers": [5]},
    "purge": {"queue": "q", "max": 4},
    "enqueue": {
        "queue": "q",
        "body": "hello",
        "id": "b",
        "subject": "s",
        "group_id": "g1",
        "delay_ms": 5,
        "unique": "u",
        "after": ["a"],
    },
    "get_job": {"id": "a", "wait_time_ms": 50},
    "list_jobs": {
        "awaiting": "approved",
        "properties": {"tenant": "a"},
        "queue": "q",
        "state": "failed",
        "workflow": "a",
        "before_seq": 9,
        "limit": 3,
    },
    "find_jobs": {
        "awaiting": "approved",
        "properties": {"tenant": "a"},
        "arguments": "7",
        "task": "t",
        "error": "e",
        "queue": "q",
        "state": "failed",
        "workflow": "a",
        "before_seq": 9,
        "limit": 3,
    },
    "retry_job": {"id": "a"},
    "cancel_job": {"id": "a", "reason": "late"},
    "list_steps": {"id": "a", "after": 2, "limit": 3},
    "list_children": {"id": "a", "name": "n", "start": 2, "limit": 3},
    "signal_job": {"id": "a", "name": "n", "value": "[1]"},
    "list_workers": {},
    "drain_worker": {"id": "host:1:a"},
    "list_attempts": {"id": "a", "queue": "q", "seq_number": 5},
    "list_failure_groups": {"queue": "q", "task": "t"},
    "list_task_stats": {"queue": "q", "window_ms": 60_000},
    "bulk_step": {
        "properties": {"tenant": "a"},
        "job": "a",
        "workflow": "a",
        "jobs_only": True,
        "action": "retry",
        "restore": False,
        "group": "g",
        "queue": "q",
        "task": "t",
        "error": "down",
        "states": ["failed"],
        "since_ms": 1,
        "since_ago_ms": 2,
        "until_ms": 3,
        "until_ago_ms": 4,
        "dry_run": True,
        "cursor": "c",
    },
    "create_key": {
        "id": "e734810a9f634d75bd8a029c1f7e5062",
        "name": "producer",
        "permissions": ["send"],
        "queues": ["q"],
        "send_queues": ["q"],
        "listen_queues": [],
        "expires_at_ms": 4102444800000,
    },
    "list_keys": {"after_id": "e7" * 16, "limit": 10, "sort": "id_asc"},
    "revoke_key": {"id": "e734810a9f634d75bd8a029c1f7e5062"},
}
"""Every tool with every argument that it sends to the broker in one call."""
NOT_SENT = {"section", "offset", "full"}


class Result(NamedTuple):
    failed: bool
    text: str

    @property
    def json(self) -> Any:
        assert not self.failed, self.text
        return json.loads(self.text)

    @property
    def code(self) -> str:
        assert self.failed, self.text
        start, code, _ = self.text.split(": ", 2)
        assert start == "error"
        return code


class Agent:
    """Calls tools, by the SDK's client, of a server in this process."""

    def __init__(self, url: str, token: str = TOKEN, **options: Any) -> None:
        self.broker = BrokerClient(ClientConfig(url, token, options))

    def call(self, tool: str, /, **arguments: Any) -> Result:
        async def exchange() -> Result:
            async with Client(create_server(self.broker)) as client:
                return result(await client.call_tool(tool, arguments))

        return anyio.run(exchange)

    def ok(self, tool: str, /, **arguments: Any) -> Any:
        return self.call(tool, **arguments).json


def result(answer: CallToolResult) -> Result:
    [content] = answer.content
    assert isinstance(content, TextContent)
    assert answer.structured_content is None
    return Result(answer.is_error, content.text)


def accepting(method: str, body: dict[str, Any]) -> Answer:
    """A broker without queues that is content with everything."""
    if method in ("Send", "Schedule"):
        return 200, {"seq_numbers": [1] * len(body["messages"])}
    if method == "Enqueue":
        return 200, {"jobs": [{"id": "j", "queue": "q", "seq_number": 1, "state": "queued"}]}
    if method in ("Complete", "Abandon", "Reject", "Defer", "Renew"):
        return 200, {"ok": True}
    return 200, {"queues": []} if method == "ListQueues" else {}
