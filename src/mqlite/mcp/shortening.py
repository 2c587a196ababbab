"""Shortens a result so that it fits into an agent's context, and says what was left out."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from mqlite.types.queues import QueueConfig

MAX_RESULT: Final = 48_000
"""The size limit in characters. Common hosts refuse a result of more than 25,000 tokens."""
SECTIONS: Final = ("queues", "messages", "storage", "maintenance", "http")

JsonObject = dict[str, Any]

_BUDGET: Final = MAX_RESULT - 1_500  # The rest is reserved for the notes about what was omitted.
_FIELD_LENGTHS: Final = (40_000, 16_000, 4_000, 1_000)
"""The lengths to which long fields are cut, tried in order. They are multiples of four, so that a
truncated base64 body can be decoded."""
_ONE_ITEM: Final = ("get_job", "cancel_job", "retry_job", "signal_job")
"""The tools whose response is a single item, rather than an object with a list of items."""
_LOCKING: Final = ("receive", "receive_deferred")
_LEASE: Final = ("seq_number", "lock_token", "locked_until_ms")
_MAX_DEFERRED: Final = 256
"""The same limit as for `receive`. The lock tokens of this many messages always fit into a
result."""
_FULL: Final = "call again with full: true"
_PEEK: Final = "call peek with the message's seq_number as from_seq, max: 1 and full: true"
_GET_JOB: Final = "call get_job with full: true"
_WHOLE_FIELD: Final = {
    **dict.fromkeys((*_LOCKING, "peek"), _PEEK),
    **dict.fromkeys(
        ("enqueue", "cancel_job", "retry_job", "signal_job", "list_jobs", "find_jobs"), _GET_JOB
    ),
}
_CURSORS: Final[dict[str, Callable[[JsonObject, JsonObject], tuple[str, Any]]]] = {
    "peek": lambda last, following: ("from_seq", following["seq_number"]),
    "list_jobs": lambda last, following: ("before_seq", last["seq_number"]),
    "find_jobs": lambda last, following: ("before_seq", last["seq_number"]),
    "list_steps": lambda last, following: ("after", last["number"]),
    "list_keys": lambda last, following: ("after_id", last["id"]),
}
"""For tools with a cursor: the argument and value that continue after the last kept item, given
that item and the next."""


def narrowed(tool: str, given: Mapping[str, Any]) -> tuple[Mapping[str, Any], list[str]]:
    """Limits `receive_deferred` to as many messages as fit into a result, so that no lock token is
    lost. Returns the arguments, and notes on what was left out."""
    if tool != "receive_deferred" or given.get("full"):
        return given, []
    seqs = given["seq_numbers"]
    if len(seqs) <= _MAX_DEFERRED:
        return given, []
    note = f"the seq_numbers after the first {_MAX_DEFERRED}, which were not received; call again"
    return {**given, "seq_numbers": seqs[:_MAX_DEFERRED]}, [f"{note} with those"]


def shortened(
    tool: str, text: str, shown: Mapping[str, Any], omitted: Sequence[str], *, reads: bool
) -> str:
    """Returns the broker's response, shortened if it is too long.

    `shown` has the arguments `full`, `offset` and `section`, and `omitted` has the notes from
    `narrowed`. Items are dropped only if the tool is read-only (`reads`), because a received
    message must keep its lock token.
    """
    full, offset, section = shown.get("full"), max(shown.get("offset", 0), 0), shown.get("section")
    if not (offset or section or omitted) and (full or len(text) <= MAX_RESULT):
        return text
    result: JsonObject = json.loads(text)
    notes = [*omitted]
    if section:
        result = {name: result.get(name) for name in ("collection", section)}
    if tool == "observe" and not full:
        result = _without_zeros(result)
        notes.append("counters that are zero, and histogram buckets; give a section and full: true")
    listed = (section or "queues") if tool == "observe" else _longest_list(result)
    if offset and isinstance(result.get(listed), list):
        result[listed] = result[listed][offset:]
    if full:
        return _to_json(result)
    if tool == "list_queues" and not _fits(result):
        result[listed] = [*map(_without_defaults, result[listed])]
        notes.append(f"settings that have their default; {_FULL}")
    if tool == "observe" and not section and not _fits(result) and result.get("messages"):
        _drop_items(result, "messages", minimum=0)
        kept = len(result["messages"])
        notes.append(f'messages after the first {kept}; give section: "messages", offset: {kept}')
    result = _cut_fields(tool, result, notes)
    if tool in _LOCKING and not _fits(result):
        notes.append(_keep_only_leases(result))
    if (
        reads
        and tool not in _ONE_ITEM
        and not _fits(result)
        and isinstance(result.get(listed), list)
    ):
        notes += _page(tool, result, listed, shown.get("start", offset))
    return _to_json(result | {"omitted": notes} if notes else result)


def _to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _fits(result: JsonObject) -> bool:
    return len(_to_json(result)) <= _BUDGET


def _longest_list(result: JsonObject) -> str:
    lengths = {name: len(value) for name, value in result.items() if isinstance(value, list)}
    return max(lengths, key=lengths.__getitem__, default="")


def _without_zeros(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_zeros(each) for name, each in value.items() if name != "buckets"}
    if isinstance(value, list):
        return [_without_zeros(each) for each in value if not _is_zero(each)]
    return value


def _is_zero(row: Any) -> bool:
    if not isinstance(row, dict):
        return False
    counted = row["duration_seconds"] if "rpc" in row and "count" not in row else row
    return bool(counted.get("count") == 0 and not row.get("retries"))


def _without_defaults(queue: JsonObject) -> JsonObject:
    defaults = msgspec.structs.asdict(QueueConfig())
    return {k: value for k, value in queue.items() if k not in defaults or defaults[k] != value}


def _cut_fields(tool: str, result: JsonObject, notes: list[str]) -> JsonObject:
    """Truncates long fields as little as possible. A truncated field is renamed, so that it cannot
    be mistaken for the whole value."""
    if _fits(result):
        return result
    names: set[str] = set()

    def cut(value: Any, length: int) -> Any:
        if isinstance(value, list):
            return [cut(each, length) for each in value]
        if not isinstance(value, dict):
            return value
        item = {}
        for name, field in value.items():
            text = field if isinstance(field, str) else _to_json(field)
            if len(text if text is not field else _to_json(text)) <= length:
                item[name] = field
                continue
            names.add(name)
            start = text[:length]
            # An escaped character takes up to six characters.
            while len(_to_json(start)) > length + 2:
                start = start[: len(start) // 2]
            item[f"{name}_truncated"] = start
        return item

    # In `observe`, the long fields are lists of counters, which matter more than additional queues.
    for length in (16_000,) if tool == "observe" else _FIELD_LENGTHS:
        if tool in _ONE_ITEM:
            shorter: JsonObject = cut(result, length)
        else:
            shorter = {name: cut(value, length) for name, value in result.items()}
        if _fits(shorter):
            break
    if names:
        notes.append(
            f"the end of long fields ({', '.join(sorted(names))}), whose start is in NAME_truncated;"
            f" {_WHOLE_FIELD.get(tool, _FULL)}"
        )
    return shorter


def _drop_items(result: JsonObject, listed: str, minimum: int) -> None:
    """Shortens the list `result[listed]` until the result fits, but not below `minimum` items."""
    items = result[listed]
    too_many = bisect_left(
        range(len(items) + 1), True, key=lambda n: not _fits(result | {listed: items[:n]})
    )
    result[listed] = items[: max(too_many - 1, minimum)]


def _keep_only_leases(result: JsonObject) -> str:
    """Reduces the later messages to the fields that are needed to settle them, and returns a note
    about that."""
    messages = result["messages"]
    leases = [{name: each[name] for name in _LEASE if name in each} for each in messages]

    def too_long(whole: int) -> bool:
        return not _fits(result | {"messages": messages[:whole] + leases[whole:]})

    kept = max(bisect_left(range(len(messages) + 1), True, key=too_long) - 1, 0)
    result["messages"] = messages[:kept] + leases[kept:]
    first = min(each["seq_number"] for each in leases[kept:])
    return (
        f"the content of the last {len(messages) - kept} messages, which are locked too;"
        f' call peek with state: "locked" and from_seq: {first}'
    )


def _page(tool: str, result: JsonObject, listed: str, offset: int) -> list[str]:
    """Drops the items that do not fit, and returns a note on how to get them."""
    items = result[listed]
    _drop_items(result, listed, minimum=1)
    kept = len(result[listed])
    if kept == len(items):
        return []
    argument, value = "offset", offset + kept
    if tool == "list_children":
        argument, result["next_offset"] = "start", value
    elif tool in _CURSORS:
        argument, value = _CURSORS[tool](items[kept - 1], items[kept])
        # Replace the broker's cursor, which would skip the items that were dropped here.
        if tool != "list_jobs":
            result[f"next_{argument}"] = value
    return [f"{len(items) - kept} more {listed}; call again with {argument}: {_to_json(value)}"]
