"""The list of tools, with their schemas and annotations."""

from __future__ import annotations

import anyio
import pytest
from mcp import Client
from mcp.types import Tool

import mqlite
from docs import pages
from mqlite.mcp.server import create_server
from mqlite.mcp.tools import INSTRUCTIONS, TOOLS
from mqlite.types.jobs import JOB_STATES

from .support import Agent

PAGE = "docs/mcp.md"
LEASE = ["queue", "seq_number", "lock_token"]
DOCUMENTED: dict[str, tuple[list[str], list[str]]] = {
    "observe": ([], []),
    "list_stats": ([], []),
    "list_queues": ([], []),
    "create_queue": (["name"], []),
    "delete_queue": (["name"], ["force"]),
    "subscribe": (["topic", "name"], ["expr", "ttl_ms"]),
    "list_subscriptions": ([], ["topic", "after", "limit", "include_deleting", "full"]),
    "delete_subscription": (["topic", "name"], ["force"]),
    "send": (["queue", "body"], ["message_id", "group_id"]),
    "receive": (["queue"], ["max_messages", "wait_time_ms"]),
    "complete": (LEASE, ["result"]),
    "abandon": (LEASE, ["delay_ms", "error"]),
    "reject": (LEASE, ["reason"]),
    "renew": (LEASE, []),
    "defer": (LEASE, []),
    "receive_deferred": (["queue", "seq_numbers"], []),
    "peek": (
        ["queue"],
        ["state", "max", "from_seq", "newest_first", "expr", "explain", "failure_group"],
    ),
    "failures": (["queue", "seq_number"], []),
    "stats": (["queue"], []),
    "update_message": (
        ["queue", "seq_number", "expected"],
        ["body", "subject", "properties", "unset"],
    ),
    "redrive": (["queue"], ["max", "seq_numbers"]),
    "purge": (["queue"], ["max", "all"]),
    "enqueue": (["queue", "body"], ["id", "subject", "group_id", "delay_ms", "unique", "after"]),
    "get_job": (["id"], ["wait_time_ms"]),
    "list_jobs": (
        [],
        ["queue", "state", "workflow", "properties", "awaiting", "before_seq", "limit"],
    ),
    "find_jobs": (
        [],
        [
            "arguments",
            "task",
            "error",
            "queue",
            "state",
            "workflow",
            "properties",
            "awaiting",
            "before_seq",
            "limit",
        ],
    ),
    "retry_job": (["id"], []),
    "cancel_job": (["id"], ["reason"]),
    "list_steps": (["id"], ["after", "limit", "full"]),
    "list_children": (["id", "name"], ["start", "limit", "full"]),
    "signal_job": (["id", "name"], ["value"]),
    "list_workers": ([], []),
    "drain_worker": (["id"], []),
    "list_attempts": ([], ["id", "queue", "seq_number"]),
    "list_failure_groups": ([], ["queue", "task"]),
    "list_task_stats": ([], ["queue", "window_ms"]),
    "bulk_step": (
        ["action"],
        [
            "group",
            "queue",
            "task",
            "error",
            "states",
            "properties",
            "job",
            "workflow",
            "jobs_only",
            *("since_ms", "since_ago_ms", "until_ms", "until_ago_ms"),
            "dry_run",
            "restore",
            "cursor",
        ],
    ),
    "create_key": (
        ["id", "name"],
        ["permissions", "expires_at_ms", "queues", "send_queues", "listen_queues"],
    ),
    "list_keys": ([], ["after_id", "limit", "sort"]),
    "revoke_key": (["id"], []),
}
DOCUMENTED["observe"][1].append("section")
for paged in (
    *("observe", "list_stats", "list_queues", "failures", "list_workers", "list_attempts"),
    *("list_failure_groups", "list_task_stats"),
):
    DOCUMENTED[paged][1].extend(["offset", "full"])
for whole in "receive", "receive_deferred", "peek", "get_job", "list_jobs", "find_jobs":
    DOCUMENTED[whole][1].append("full")


READING = (
    "observe",
    "list_stats",
    "list_queues",
    "list_subscriptions",
    "peek",
    "failures",
    "stats",
    "get_job",
    "list_jobs",
    *("find_jobs", "list_steps", "list_children"),
    "list_keys",
    *("list_workers", "list_attempts", "list_failure_groups", "list_task_stats"),
)


@pytest.fixture(scope="module")
def listed() -> dict[str, Tool]:
    """The tools as a client gets them, without a broker."""

    async def exchange() -> dict[str, Tool]:
        async with Client(create_server(Agent("http://127.0.0.1:1").broker)) as client:
            assert client.server_info is not None
            assert client.server_info.name == "mqlite-mcp"
            assert client.server_info.version == mqlite.__version__
            assert client.instructions == INSTRUCTIONS
            assert client.server_capabilities.model_dump(exclude_none=True).keys() == {"tools"}
            return {tool.name: tool for tool in (await client.list_tools()).tools}

    return anyio.run(exchange)


def test_the_tools_are_those_of_mqlite(listed: dict[str, Tool]) -> None:
    assert list(listed) == list(DOCUMENTED)


@pytest.mark.parametrize("name", DOCUMENTED)
def test_each_input_schema_matches_the_documented_arguments(
    listed: dict[str, Tool], name: str
) -> None:
    schema = listed[name].input_schema
    required, optional = DOCUMENTED[name]
    assert list(schema["properties"]) == required + optional
    assert schema["required"] == required
    assert schema["type"] == "object"
    assert schema["additionalProperties"] is False
    for argument in schema["properties"].values():
        assert argument["description"].endswith(".")
        assert argument["type"] in ("string", "integer", "boolean", "array", "object")


def test_arrays_and_closed_vocabularies(listed: dict[str, Tool]) -> None:
    narrowed = {
        (tool.name, name): schema.get("items", schema.get("enum"))
        for tool in listed.values()
        for name, schema in tool.input_schema["properties"].items()
        if "items" in schema or "enum" in schema
    }
    assert narrowed == {
        ("receive_deferred", "seq_numbers"): {"type": "integer"},
        ("observe", "section"): ["queues", "messages", "storage", "maintenance", "http"],
        ("redrive", "seq_numbers"): {"type": "integer"},
        ("peek", "state"): ["active", "locked", "deferred", "scheduled", "dead_lettered"],
        ("enqueue", "after"): {"type": "string"},
        ("list_jobs", "state"): [*JOB_STATES],
        ("find_jobs", "state"): [*JOB_STATES],
        ("bulk_step", "action"): ["retry", "cancel", "delete"],
        ("bulk_step", "states"): {"type": "string", "enum": [*JOB_STATES]},
        ("create_key", "permissions"): {"type": "string", "enum": ["send", "listen", "manage"]},
        ("create_key", "queues"): {"type": "string"},
        ("create_key", "send_queues"): {"type": "string"},
        ("create_key", "listen_queues"): {"type": "string"},
        ("update_message", "unset"): {"type": "string"},
        ("list_keys", "sort"): ["id_asc", "created_desc"],
    }


@pytest.mark.parametrize(
    ("hint", "names"),
    [
        ("read_only_hint", {*READING}),
        (
            "destructive_hint",
            {
                "complete",
                "purge",
                "cancel_job",
                "signal_job",
                "revoke_key",
                "drain_worker",
                "bulk_step",
                *("delete_queue", "delete_subscription", "subscribe", "update_message"),
            },
        ),
        (
            "idempotent_hint",
            {
                *READING,
                *("create_queue", "complete", "abandon", "reject", "defer", "revoke_key"),
                *("cancel_job", "signal_job", "drain_worker", "subscribe"),
            },
        ),
        ("open_world_hint", set()),
    ],
)
def test_tools_have_the_expected_annotation_hints(
    listed: dict[str, Tool], hint: str, names: set[str]
) -> None:
    assert {name for name, tool in listed.items() if getattr(tool.annotations, hint)} == names


def test_the_life_of_a_lock_is_explained(listed: dict[str, Tool]) -> None:
    for word in ("lock_token", "locked_until_ms", "complete, abandon, reject or defer"):
        assert word in str(listed["receive"].description)
    for word in ("lock_lost", "outcome_unknown", "base64", "at least once"):
        assert word in INSTRUCTIONS


def test_the_page_names_every_tool() -> None:
    rows = pages.rows(pages.section(PAGE, "Tools"))
    named = [name for _, tools in rows for name in pages.quoted(tools)]
    assert sorted(named) == sorted(tool.name for tool in TOOLS)
