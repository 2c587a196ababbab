"""Shortens an MCP tool's result so that it fits into an agent's context.

It drops uninformative values first, then truncates long fields, and finally drops items from the
result's main list, which is normally its longest. Each measure adds a note to the result's
`omitted` list, which tells the agent how to get the rest.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from mqlite.types.queues import QueueConfig

MAX_RESULT_CHARS: Final = 48_000
"""The size limit in characters. Common hosts refuse a result of more than 25,000 tokens."""
OBSERVE_SECTIONS: Final = ("queues", "messages", "storage", "maintenance", "http")
"""The parts of the metrics snapshot that the `observe` tool returns."""

JsonObject = dict[str, Any]

_BUDGET: Final = (
    MAX_RESULT_CHARS - 1_500
)  # The rest is reserved for the notes about what was omitted.
_FIELD_LENGTHS: Final = (40_000, 16_000, 4_000, 1_000)
"""The lengths to which long fields are cut, tried in order. They are multiples of four, so that a
truncated base64 body can be decoded."""
_SINGLE_ITEM_TOOLS: Final = ("get_job", "cancel_job", "retry_job", "signal_job")
"""The tools whose response is a single item, rather than an object with a list of items."""
_LOCKING_TOOLS: Final = ("receive", "receive_deferred")
"""The tools that lock messages. The agent needs a message's `_LEASE_FIELDS` to settle it."""
_LEASE_FIELDS: Final = ("seq_number", "lock_token", "locked_until_ms")
_MAX_DEFERRED: Final = 256
"""The most messages that one `receive_deferred` call may lock, which is also the limit of
`receive`. The lock tokens of this many messages always fit into a result."""
_FULL_HINT: Final = "call again with full: true"
_PEEK_HINT: Final = "call peek with the message's seq_number as from_seq, max: 1 and full: true"
_GET_JOB_HINT: Final = "call get_job with full: true"
_WHOLE_FIELD_HINTS: Final = {
    **dict.fromkeys((*_LOCKING_TOOLS, "peek"), _PEEK_HINT),
    **dict.fromkeys(
        ("enqueue", "cancel_job", "retry_job", "signal_job", "list_jobs", "find_jobs"),
        _GET_JOB_HINT,
    ),
}
"""For each tool, how the agent can get the whole value of a truncated field. Tools that are not
listed use `_FULL_HINT`."""
_CURSORS: Final[dict[str, Callable[[JsonObject, JsonObject], tuple[str, Any]]]] = {
    "peek": lambda last, next_item: ("from_seq", next_item["seq_number"]),
    "list_jobs": lambda last, next_item: ("before_seq", last["seq_number"]),
    "find_jobs": lambda last, next_item: ("before_seq", last["seq_number"]),
    "list_steps": lambda last, next_item: ("after", last["number"]),
    "list_keys": lambda last, next_item: ("after_id", last["id"]),
}
"""For each tool that pages with a cursor, a function that takes the last kept item and the first
dropped item. It returns the name and value of the argument that requests the next page."""


def limit_arguments(tool: str, arguments: Mapping[str, Any]) -> tuple[Mapping[str, Any], list[str]]:
    """Limits `receive_deferred` to as many messages as fit into a result, so that no lock token is
    lost. Returns the arguments, and notes on what was left out."""
    if tool != "receive_deferred" or arguments.get("full"):
        return arguments, []
    seqs = arguments["seq_numbers"]
    if len(seqs) <= _MAX_DEFERRED:
        return arguments, []
    note = f"the seq_numbers after the first {_MAX_DEFERRED}, which were not received; call again"
    return {**arguments, "seq_numbers": seqs[:_MAX_DEFERRED]}, [f"{note} with those"]


def shorten_result(
    tool: str,
    text: str,
    display_arguments: Mapping[str, Any],
    omitted: Sequence[str],
    *,
    read_only: bool,
) -> str:
    """Returns the broker's JSON response `text`, shortened if it is too long.

    `display_arguments` has the agent's choices: `full` turns shortening off, `offset` skips items
    of the main list, and `section` selects one part of an `observe` result. `omitted` has the notes
    that `limit_arguments` returned.

    `read_only` says that the tool is read-only. Only then are items dropped, because the agent needs
    the lock token of every message that it has received.
    """
    full, offset, section = (
        display_arguments.get("full"),
        max(display_arguments.get("offset", 0), 0),
        display_arguments.get("section"),
    )
    if not (offset or section or omitted) and (full or len(text) <= MAX_RESULT_CHARS):
        return text
    result: JsonObject = json.loads(text)
    notes = [*omitted]
    if section:
        # "collection" is always kept, because it says whether the counts are available.
        result = {name: result.get(name) for name in ("collection", section)}
    if tool == "observe" and not full:
        result = _without_zeros(result)
        notes.append("counters that are zero, and histogram buckets; give a section and full: true")
    main_list = (section or "queues") if tool == "observe" else _longest_list(result)
    if offset and isinstance(result.get(main_list), list):
        result[main_list] = result[main_list][offset:]
    if full:
        return _to_json(result)
    # Apply one measure after another, until the result fits.
    if tool == "list_queues" and not _fits(result):
        result[main_list] = [*map(_without_defaults, result[main_list])]
        notes.append(f"settings that have their default; {_FULL_HINT}")
    if tool == "observe" and not section and not _fits(result) and result.get("messages"):
        _drop_items(result, "messages", minimum=0)
        kept_count = len(result["messages"])
        notes.append(
            f'messages after the first {kept_count}; give section: "messages", offset: {kept_count}'
        )
    result = _cut_fields(tool, result, notes)
    if tool in _LOCKING_TOOLS and not _fits(result):
        notes.append(_keep_only_leases(result))
    if (
        read_only
        and tool not in _SINGLE_ITEM_TOOLS
        and not _fits(result)
        and isinstance(result.get(main_list), list)
    ):
        # `list_children` pages with its own argument, `start`, instead of `offset`.
        notes += _drop_page_items(tool, result, main_list, display_arguments.get("start", offset))
    return _to_json(result | {"omitted": notes} if notes else result)


def _to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _fits(result: JsonObject) -> bool:
    return len(_to_json(result)) <= _BUDGET


def _longest_list(result: JsonObject) -> str:
    """Returns the name of the field that holds the longest list, or "" if there is no list."""
    lengths = {name: len(value) for name, value in result.items() if isinstance(value, list)}
    return max(lengths, key=lengths.__getitem__, default="")


def _without_zeros(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_zeros(each) for name, each in value.items() if name != "buckets"}
    if isinstance(value, list):
        return [_without_zeros(each) for each in value if not _is_zero(each)]
    return value


def _is_zero(row: Any) -> bool:
    """Returns whether `row` is a counter with a count of zero and no retries."""
    if not isinstance(row, dict):
        return False
    # A row of request durations has its count inside its histogram.
    counter = row["duration_seconds"] if "rpc" in row and "count" not in row else row
    return bool(counter.get("count") == 0 and not row.get("retries"))


def _without_defaults(queue: JsonObject) -> JsonObject:
    defaults = msgspec.structs.asdict(QueueConfig())
    return {k: value for k, value in queue.items() if k not in defaults or defaults[k] != value}


def _cut_fields(tool: str, result: JsonObject, notes: list[str]) -> JsonObject:
    """Truncates long fields as little as possible. A truncated field is renamed, so that it cannot
    be mistaken for the whole value."""
    if _fits(result):
        return result
    truncated_names: set[str] = set()

    def cut(value: Any, length: int) -> Any:
        if isinstance(value, list):
            return [cut(each, length) for each in value]
        if not isinstance(value, dict):
            return value
        item = {}
        for name, field in value.items():
            as_json = _to_json(field)
            text = field if isinstance(field, str) else as_json
            if len(as_json) <= length:
                item[name] = field
                continue
            truncated_names.add(name)
            prefix = text[:length]
            # JSON escapes can make the text up to six times longer, so halve it until its encoded
            # form fits. The 2 is for the quotes.
            while len(_to_json(prefix)) > length + 2:
                prefix = prefix[: len(prefix) // 2]
            item[f"{name}_truncated"] = prefix
        return item

    # In `observe`, the long fields are lists of counters. Never cut those below 16,000 characters:
    # it is better to drop items from the main list afterwards.
    for length in (16_000,) if tool == "observe" else _FIELD_LENGTHS:
        if tool in _SINGLE_ITEM_TOOLS:
            shorter: JsonObject = cut(result, length)
        else:
            shorter = {name: cut(value, length) for name, value in result.items()}
        if _fits(shorter):
            break
    if truncated_names:
        notes.append(
            f"the end of long fields ({', '.join(sorted(truncated_names))}), whose start is in NAME_truncated;"
            f" {_WHOLE_FIELD_HINTS.get(tool, _FULL_HINT)}"
        )
    return shorter


def _drop_items(result: JsonObject, list_name: str, minimum: int) -> None:
    """Shortens `result[list_name]` until the result fits, but not below `minimum` items."""
    items = result[list_name]
    # Binary search for the smallest number of items that does not fit.
    first_count_too_long = bisect_left(
        range(len(items) + 1), True, key=lambda n: not _fits(result | {list_name: items[:n]})
    )
    result[list_name] = items[: max(first_count_too_long - 1, minimum)]


def _keep_only_leases(result: JsonObject) -> str:
    """Reduces the later messages to the fields that are needed to settle them, and returns a note
    about that."""
    messages = result["messages"]
    leases = [{name: each[name] for name in _LEASE_FIELDS if name in each} for each in messages]

    def too_long(whole_count: int) -> bool:
        return not _fits(result | {"messages": messages[:whole_count] + leases[whole_count:]})

    kept_count = max(bisect_left(range(len(messages) + 1), True, key=too_long) - 1, 0)
    result["messages"] = messages[:kept_count] + leases[kept_count:]
    first = min(each["seq_number"] for each in leases[kept_count:])
    return (
        f"the content of the last {len(messages) - kept_count} messages, which are locked too;"
        f' call peek with state: "locked" and from_seq: {first}'
    )


def _drop_page_items(tool: str, result: JsonObject, list_name: str, offset: int) -> list[str]:
    """Drops the items that do not fit, and returns a note on how to get them. `offset` is the
    number of items that come before this page."""
    items = result[list_name]
    _drop_items(result, list_name, minimum=1)
    kept_count = len(result[list_name])
    if kept_count == len(items):
        return []
    argument, value = "offset", offset + kept_count
    if tool == "list_children":
        argument, result["next_offset"] = "start", value
    elif tool in _CURSORS:
        argument, value = _CURSORS[tool](items[kept_count - 1], items[kept_count])
        # Replace the broker's cursor, which would skip the items that were dropped here. The
        # response of `list_jobs` has no cursor.
        if tool != "list_jobs":
            result[f"next_{argument}"] = value
    return [
        f"{len(items) - kept_count} more {list_name}; call again with {argument}: {_to_json(value)}"
    ]
