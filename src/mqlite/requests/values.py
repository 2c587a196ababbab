"""Requests for the key-value store, in which a key can hold both a value and a list of items."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from uuid import uuid4

from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator, WatchRequest
from mqlite.types.integers import Int64
from mqlite.types.messages import Body
from mqlite.types.times import Duration
from mqlite.types.values import MAX_KEYS, PAGE_BYTES, PAGE_ITEMS, StoredValue


class SetValue(Request[int]):
    key: str = ""
    data: bytes = b""
    ttl_ms: Int64 = 0
    if_version: Int64 | None = None


class GetValues(WatchRequest[list[StoredValue]]):
    """Returns the values whose versions differ from the `known` ones. If no version differs, it
    waits for a change."""

    keys: list[str] = []
    known: dict[str, Int64] = {}


class DeleteValues(Request[None]):
    keys: list[str] = []


class AppendItem(Request[int]):
    key: str = ""
    data: bytes = b""
    id: str = ""
    ttl_ms: Int64 = 0


class ListItems(Request[list[bytes]]):
    key: str = ""
    offset: Int64 = 0


def set_value(
    key: str, data: Body, *, ttl: Duration | None = None, if_version: int | None = None
) -> Request[int]:
    """Store data under a key, until it is deleted or `ttl` has passed; returns its new version.
    With `if_version`, the key must have that version; 0 means that it must not exist. Raises
    VersionConflict, MessageTooLarge."""
    return SetValue(
        key=checks.validate_text(key, "key"),
        data=_data_to_bytes(data),
        ttl_ms=checks.to_positive_ms(ttl, "ttl"),
        if_version=None
        if if_version is None
        else checks.validate_non_negative(if_version, "if_version"),
    )


def get_values(
    keys: Iterable[str], *, known: Mapping[str, int] | None = None, wait: Duration = 0
) -> RequestGenerator[dict[str, StoredValue]]:
    """Return the values of up to 1000 keys, by key. Keys without a value are left out, and so are
    those that still have their `known` version. If that leaves none, it waits for one, for at most
    `wait` (up to 20 s)."""
    remaining_keys, wait_ms = _validate_keys(keys), checks.to_wait_ms(wait)
    known = known or {}
    versions = {
        key: checks.validate_non_negative(known[key], "known")
        for key in remaining_keys
        if key in known
    }
    values: dict[str, StoredValue] = {}
    while remaining_keys:
        request = GetValues(keys=remaining_keys, known=versions, wait_time_ms=wait_ms)
        page = yield request.with_time_left(wait_ms)
        values.update((value.key, value) for value in page)
        # A response is cut off once it reaches `PAGE_BYTES`, so a smaller one is complete. After a
        # full response, request the remaining keys without waiting.
        if sum(len(value.data) for value in page) < PAGE_BYTES:
            break
        remaining_keys, wait_ms = [key for key in remaining_keys if key not in values], 0
    return values


def delete_values(keys: Iterable[str]) -> Request[None]:
    """Delete up to 1000 keys with their values and lists. Missing keys are ignored."""
    return DeleteValues(keys=_validate_keys(keys))


def append_item(key: str, data: Body, *, id: str = "", ttl: Duration | None = None) -> Request[int]:
    """Append data to the key's list; returns its position, counted from 1. The whole key then
    expires after `ttl`, or never. If the `id` is already in the list, nothing changes and its
    position is returned. Raises MessageTooLarge."""
    return AppendItem(
        key=checks.validate_text(key, "key"),
        data=_data_to_bytes(data),
        # The item always gets an id, so that a retry of this request cannot append it twice.
        id=checks.validate_text(id, "id") or str(uuid4()),
        ttl_ms=checks.to_positive_ms(ttl, "ttl"),
    )


def list_items(key: str) -> RequestGenerator[list[bytes]]:
    """Return the key's list, in the order in which it was appended; it is empty for a missing
    key."""
    items: list[bytes] = []
    while True:
        page = yield ListItems(key=checks.validate_text(key, "key"), offset=len(items))
        items += page
        # A page that reaches neither limit is the last one.
        if len(page) < PAGE_ITEMS and sum(map(len, page)) < PAGE_BYTES:
            return items


def _validate_keys(keys: Iterable[str]) -> list[str]:
    return [
        checks.validate_text(key, "key")
        for key in checks.validate_collection(keys, "keys", MAX_KEYS)
    ]


def _data_to_bytes(data: Body) -> bytes:
    if isinstance(data, str):
        return checks.validate_text(data, "data").encode()
    if not isinstance(data, bytes | bytearray | memoryview):
        raise InvalidArgument(f"data must be bytes or text, got {type(data).__name__}")
    return bytes(data)
