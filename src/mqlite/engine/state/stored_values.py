"""A key-value store. Each key has a value, a version, a list of items and an optional expiry.

In `mqlite_values`, the `items` column is the length of the key's list. In `mqlite_value_items`,
`place` is an item's position in that list, from 1.

A read returns one *page* of data, which ends once it has reached `PAGE_BYTES`. So it first selects
only the sizes, and then the data of the entries that belong on the page.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar
from urllib.parse import quote, unquote

from mqlite.engine.effects import WakeWaiters
from mqlite.engine.names import check_name, check_range
from mqlite.engine.statements import LockKeySpec, Sql, in_list
from mqlite.engine.steps import GET_TIME, Operation, OperationSteps, Statement, bind, operation
from mqlite.errors import MessageTooLarge, VersionConflict
from mqlite.types.integers import MAX_INT64
from mqlite.types.values import MAX_KEYS, PAGE_BYTES, PAGE_ITEMS, StoredValue

T = TypeVar("T")

EXPIRED_KEYS_PER_CHUNK: Final = 200
"""The most keys that one transaction of `delete_expired` deletes."""
_NEVER: Final = MAX_INT64
"""The stored `expires_at` of a key that does not expire."""
_ANY_CHANGE: Final = WakeWaiters.for_name("values")
"""A reader can wait for a key to change. Every set or append sends this wake-up after its commit,
for the readers that wait for many keys."""
_MAX_WATCHED_KEYS: Final = 16
_LOCK_EACH_KEY: Final = LockKeySpec(parameter_indexes=(), json_list_index=0)
"""On PostgreSQL, takes one lock for each key in the first parameter, a JSON list."""

SELECT_FOR_WRITE: Final = Sql.with_advisory_lock(
    f"SELECT version, expires_at, items FROM mqlite_values WHERE {in_list('key')}",
    key=_LOCK_EACH_KEY,
)
_UPSERT: Final = """
    INSERT INTO mqlite_values (key, version, expires_at, items, data)
    VALUES (:key, :version, :expires_at, :items, :data)
        ON CONFLICT (key) DO UPDATE
       SET version = excluded.version, expires_at = excluded.expires_at, items = excluded.items
"""
UPSERT_KEEPING_DATA: Final = Sql.insert(_UPSERT)
UPSERT: Final = Sql.insert(f"{_UPSERT}, data = excluded.data")
SELECT_SIZES: Final = Sql.no_lock(
    f"SELECT key, version, length(data), expires_at FROM mqlite_values WHERE {in_list('key')}"
)
SELECT_VALUES: Final = Sql.no_lock(
    f"SELECT key, version, data, items, expires_at FROM mqlite_values WHERE {in_list('key')}"
)
SELECT_EXPIRED: Final = Sql.skip_locked(
    "SELECT key FROM mqlite_values WHERE expires_at <= ? ORDER BY expires_at LIMIT ?"
)
DELETE_VALUES: Final = Sql.with_advisory_lock(
    f"DELETE FROM mqlite_values WHERE {in_list('key')}", writes=True, key=_LOCK_EACH_KEY
)
DELETE_EXPIRED: Final = Sql.write(f"DELETE FROM mqlite_values WHERE {in_list('key')}")
DELETE_ITEMS: Final = Sql.write(f"DELETE FROM mqlite_value_items WHERE {in_list('key')}")
SELECT_POSITION: Final = Sql.no_lock(
    "SELECT place FROM mqlite_value_items WHERE key = ? AND item_id = ?"
)
INSERT_ITEM: Final = Sql.insert(
    "INSERT INTO mqlite_value_items (key, place, item_id, data) VALUES (:key, :place, :item_id, :data)"
)
_FROM_ITEM_PAGE: Final = (
    "FROM mqlite_value_items WHERE key = ? AND place > ? ORDER BY place LIMIT ?"
)
SELECT_ITEM_SIZES: Final = Sql.no_lock(f"SELECT length(data) {_FROM_ITEM_PAGE}")
SELECT_ITEMS: Final = Sql.no_lock(f"SELECT data {_FROM_ITEM_PAGE}")


class _ValueRow(NamedTuple):
    """A row of `SELECT_FOR_WRITE`. It may have expired without being deleted yet."""

    version: int
    expires_at: int
    item_count: int


def change_signal_for_keys(keys: Sequence[str]) -> WakeWaiters:
    """Returns one wake-up that covers these keys. For several, that is every set or append."""
    return WakeWaiters.for_name(f"value {keys[0]}") if len(keys) == 1 else _ANY_CHANGE


def change_signals(keys: Sequence[str]) -> list[WakeWaiters]:
    """Returns the wake-ups that a reader waits for: one for each key, unless it has many."""
    if 0 < len(keys) <= _MAX_WATCHED_KEYS:
        return [change_signal_for_keys([key]) for key in keys]
    return [change_signal_for_keys(keys)]


def by_stored_key(keys: Sequence[str], known_versions: Mapping[str, int]) -> dict[str, int]:
    """Returns each key's known version, or 0, by the key's stored form. Raises like `get_values`."""
    _validated_keys_json(keys)
    return {_encode_key(key): known_versions.get(key, 0) for key in keys}


def set_value(
    key: str, data: bytes, ttl_ms: int, if_version: int | None, max_bytes: int
) -> Operation[int]:
    """Stores a value, and returns its new version. A `ttl_ms` of 0 means no expiry. `if_version`,
    if given, must be the current version, which is 0 for a missing key. Raises InvalidArgument,
    MessageTooLarge, VersionConflict."""
    _check_write(key, data, ttl_ms, max_bytes)
    steps = partial(_set_value, key, data, ttl_ms, if_version)
    return Operation("set_value", steps, estimated_bytes=len(key) + len(data))


def append_item(key: str, data: bytes, item_id: str, ttl_ms: int, max_bytes: int) -> Operation[int]:
    """Appends an item to the key's list unless `item_id` is already in it, and returns the item's
    position, counted from 1. Raises InvalidArgument, MessageTooLarge."""
    _check_write(key, data, ttl_ms, max_bytes)
    check_name(item_id, "id")
    steps = partial(_append_item, key, data, item_id, ttl_ms)
    return Operation("append_item", steps, estimated_bytes=len(key) + len(data))


def _check_write(key: str, data: bytes, ttl_ms: int, max_bytes: int) -> None:
    check_name(key, "key")
    check_range("ttl_ms", ttl_ms, 0, MAX_INT64)
    if len(data) > max_bytes:
        raise MessageTooLarge(f"data has {len(data)} bytes; max_message_bytes is {max_bytes}")


def _set_value(key: str, data: bytes, ttl_ms: int, if_version: int | None) -> OperationSteps[int]:
    old_row = yield from lock_key(key)
    now: int = yield GET_TIME
    version = item_count = 0  # for a missing or expired key
    if old_row is not None and old_row.expires_at > now:
        version = old_row.version
        item_count = old_row.item_count
    if if_version is not None and if_version != version:
        raise VersionConflict(f"key {key!r} has version {version}, not {if_version}")
    return (
        yield from _write_row(key, old_row, now, data=data, item_count=item_count, ttl_ms=ttl_ms)
    )


def _append_item(key: str, data: bytes, item_id: str, ttl_ms: int) -> OperationSteps[int]:
    old_row = yield from lock_key(key)
    now: int = yield GET_TIME
    if old_row is not None and old_row.expires_at > now:
        if duplicates := (yield Statement(SELECT_POSITION, (_encode_key(key), item_id))):
            (existing_position,) = duplicates[0]
            return int(existing_position)
        position = old_row.item_count + 1
        yield from _write_row(key, old_row, now, data=None, item_count=position, ttl_ms=ttl_ms)
    else:
        # A missing or expired key starts again with an empty value and list.
        position = 1
        yield from _write_row(key, old_row, now, data=b"", item_count=position, ttl_ms=ttl_ms)
    yield bind(INSERT_ITEM, key=_encode_key(key), place=position, item_id=item_id, data=data)
    return position


def lock_key(key: str) -> OperationSteps[_ValueRow | None]:
    """Locks a key, and returns its row if it has one."""
    rows = yield Statement(SELECT_FOR_WRITE, (_keys_json([key]),))
    return _ValueRow(*rows[0]) if rows else None


def _write_row(
    key: str,
    old_row: _ValueRow | None,
    now: int,
    *,
    data: bytes | None,
    item_count: int,
    ttl_ms: int,
) -> OperationSteps[int]:
    """Writes the key's row, wakes its readers and returns the new version. If `data` is None, the
    key keeps its value. If the old row has expired, its list is deleted."""
    # The new version is the old one plus 1, but at least the current time in microseconds. So a key
    # that is deleted and written again does not reuse an old version.
    old_version = 0 if old_row is None else old_row.version
    version = max(old_version + 1, now * 1000)
    expires_at = min(now + ttl_ms, _NEVER) if ttl_ms else _NEVER
    upsert = UPSERT_KEEPING_DATA if data is None else UPSERT
    yield bind(
        upsert,
        key=_encode_key(key),
        version=version,
        expires_at=expires_at,
        items=item_count,
        data=b"" if data is None else data,
    )
    if old_row is not None and old_row.expires_at <= now:
        yield Statement(DELETE_ITEMS, (_keys_json([key]),))
    yield change_signal_for_keys([key])
    yield _ANY_CHANGE
    return version


@operation(read_only=True)
def get_values(
    keys: Sequence[str], known_versions: Mapping[str, int]
) -> OperationSteps[list[StoredValue]]:
    """Returns a page of the values whose versions differ from `known_versions`. Raises
    InvalidArgument, or MessageTooLarge for too many keys."""
    sizes = yield Statement(SELECT_SIZES, (_validated_keys_json(keys),))
    now: int = yield GET_TIME
    changed_keys = _first_page(
        (_decode_key(key), size)
        for key, version, size, expires_at in sizes
        if expires_at > now and known_versions.get(_decode_key(key)) != version
    )
    rows = (yield Statement(SELECT_VALUES, (_keys_json(changed_keys),))) if changed_keys else []
    return [
        StoredValue(
            _decode_key(key),
            version,
            bytes(data),
            item_count,
            0 if expires_at == _NEVER else expires_at,  # callers see "no expiry" as 0
        )
        for key, version, data, item_count, expires_at in rows
    ]


@operation(read_only=True)
def list_items(key: str, offset: int) -> OperationSteps[list[bytes]]:
    """Returns a page of the key's list, skipping `offset` items. Raises InvalidArgument."""
    value_rows = yield Statement(SELECT_SIZES, (_validated_keys_json([key]),))
    now: int = yield GET_TIME
    # A missing or expired key has no items.
    if not any(expires_at > now for _key, _version, _size, expires_at in value_rows):
        return []
    sizes = yield Statement(SELECT_ITEM_SIZES, (_encode_key(key), offset, PAGE_ITEMS))
    count = len(_first_page(enumerate(size for (size,) in sizes)))  # how many items fill the page
    rows = yield Statement(SELECT_ITEMS, (_encode_key(key), offset, count))
    return [bytes(data) for (data,) in rows]


def _first_page(entries_with_sizes: Iterable[tuple[T, int]]) -> list[T]:
    """Takes pairs of an entry and its size, and returns the first entries that fill one page."""
    page = []
    total_bytes = 0
    for entry, size in entries_with_sizes:
        page.append(entry)
        total_bytes += size
        if total_bytes >= PAGE_BYTES:
            break
    return page


# `is_settlement` lets the backend retry this operation, and run it even when a flood of sends has
# used up the ordinary write capacity.
@operation(is_settlement=True)
def delete_values(keys: Sequence[str]) -> OperationSteps[None]:
    """Deletes keys with their lists. Raises InvalidArgument, or MessageTooLarge for too many
    keys."""
    keys_json = _validated_keys_json(keys)
    yield Statement(DELETE_VALUES, (keys_json,))
    yield Statement(DELETE_ITEMS, (keys_json,))


@operation()
def delete_expired(limit: int = EXPIRED_KEYS_PER_CHUNK) -> OperationSteps[int]:
    """Deletes up to `limit` expired keys, and returns how many."""
    now: int = yield GET_TIME
    keys = [_decode_key(key) for (key,) in (yield Statement(SELECT_EXPIRED, (now, limit)))]
    if keys:
        yield Statement(DELETE_EXPIRED, (_keys_json(keys),))
        yield Statement(DELETE_ITEMS, (_keys_json(keys),))
    return len(keys)


def _validated_keys_json(keys: Sequence[str]) -> str:
    """Validates the keys, and returns their stored forms as a JSON list."""
    if len(keys) > MAX_KEYS:
        raise MessageTooLarge(f"keys must be at most {MAX_KEYS}, got {len(keys)}")
    for key in keys:
        check_name(key, "key")
    return _keys_json(keys)


def _keys_json(keys: Sequence[str]) -> str:
    return json.dumps([*map(_encode_key, keys)])


def _encode_key(key: str) -> str:
    """Returns a key's stored form. It is prefixed and percent-encoded, because Turso's `json_each`
    misreads text that has escapes or looks like a number."""
    return "/" + quote(key, safe="/:")


def _decode_key(stored: str) -> str:
    return unquote(stored[1:])
