"""Restricts writes to the data that mqlite's Celery integration stores.

Workers have the permission `manage`, and may write all of it. A producer, which submits tasks, has
the permission `send`, and may write only what it needs for that. `listen` allows no such writes.

In this module, a key is the name of a stored value, not an access key. Celery's data is recognized
by its key or queue name alone, so that it is protected even before it exists.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

from mqlite.broker.auth import GrantedPermissions
from mqlite.embedded.core import OpenDatabase
from mqlite.embedded.dispatch import dispatch_async
from mqlite.errors import PermissionDenied, VersionConflict
from mqlite.requests.base import Request
from mqlite.requests.jobs import Enqueue
from mqlite.requests.resumable import Gather
from mqlite.requests.sending import Send
from mqlite.requests.values import AppendItem, DeleteValues, GetValues, SetValue
from mqlite.types.messages import OutMessage
from mqlite.types.values import StoredValue
from mqlite.wire.celery import (
    ENVELOPE_PROPERTY,
    HASHED_RESULT_KEY_PREFIX,
    QUEUE_IN_USE_KEY_PREFIX,
    ROUTES_KEY,
    CeleryRoutes,
    ExchangeBinding,
)

_DataKind = Literal["result", "group", "chord", "routing"]
"""What a key holds: a task's result, a group of tasks, the state of a chord (a group with a
callback), or routing data."""

_KEY_PATTERNS: Final[dict[_DataKind, re.Pattern[str]]] = {
    # Each pattern matches at the start of the key, or after one of the characters `:_.-`, because
    # Celery ends a `global_keyprefix` with one of those.
    "result": re.compile(r"(?<![^:_.-])celery-task-meta-"),
    "group": re.compile(r"(?<![^:_.-])celery-taskset-meta-"),
    "chord": re.compile(r"(?<![^:_.-])chord-unlock-"),
}
_DIGEST_KEY: Final = re.compile(HASHED_RESULT_KEY_PREFIX + "[0-9a-f]{64}")
"""Matches the digest that replaces a long or unprintable key, and so hides the kind of data."""
_ROUTING_DATA_KEY: Final = re.compile(f"{ROUTES_KEY}|{QUEUE_IN_USE_KEY_PREFIX}[0-9a-f]{{32}}")
"""Matches the key of the routing table, and the keys of the expiring markers that show that a
temporary queue is still in use."""
_COMMAND_QUEUE: Final = re.compile(r"\.pidbox\.[0-9a-f]{8}\Z")
"""Matches the name of a queue from which a worker reads remote-control commands."""
_PRODUCER_COMMANDS: Final = ("revoke", "revoke_by_stamped_headers")
_DECODERS: Final[dict[tuple[str, str], Callable[[bytes], Any]]] = {
    ("application/json", "utf-8"): msgspec.json.decode,
    ("application/x-msgpack", "binary"): msgspec.msgpack.decode,
}
"""The decoders, by a message's content type and encoding."""
_DECODING_ERRORS: Final = (msgspec.DecodeError, ValueError, TypeError, RecursionError)


def check_write_permission(request: Request[Any], rights: GrantedPermissions) -> None:
    """Raises PermissionDenied if the caller may not make this write. Checks that depend on the
    stored value are in `set_for_producer`."""
    if "manage" in rights:
        return
    match request:
        case Send() if _COMMAND_QUEUE.search(request.queue):
            for message in request.messages:
                _check_command(request.queue, message)
        # `Gather` enqueues the children of a job.
        case Enqueue() | Gather():
            for job in request.jobs:
                if _COMMAND_QUEUE.search(job.queue):
                    _check_command(job.queue, job.message)
        case SetValue() if kinds := _possible_kinds(request.key):
            _check_write(
                request.key, rights, allowed_for_producer=_producer_may_store(kinds, request.data)
            )
        case AppendItem() if _possible_kinds(request.key):
            _check_write(request.key, rights, allowed_for_producer=False)
        case DeleteValues():
            for key in request.keys:
                if kinds := _possible_kinds(key):
                    _check_write(
                        key, rights, allowed_for_producer=not kinds.isdisjoint(("result", "group"))
                    )


def _possible_kinds(key: str) -> set[_DataKind]:
    """Returns the kinds of Celery data that a key may hold; the set is empty for a user's own key.

    There are several kinds if the key is a digest, or if it contains more than one of Celery's
    prefixes.
    """
    if _ROUTING_DATA_KEY.fullmatch(key):
        return {"routing"}
    if _DIGEST_KEY.fullmatch(key):
        return {*_KEY_PATTERNS}
    return {kind for kind, pattern in _KEY_PATTERNS.items() if pattern.search(key)}


def _producer_may_store(kinds: set[_DataKind], data: bytes) -> bool:
    """Whether a producer may store this data under a key of these `kinds`. A producer stores
    groups, routes and the sizes of chords.

    If the key might also hold a task's result, the data must look like a group or a size, so that a
    producer cannot forge a result.
    """
    if kinds in ({"group"}, {"routing"}):
        return True
    return ("chord" in kinds and data.isdigit()) or ("group" in kinds and _is_group(data))


def _is_group(data: bytes) -> bool:
    """Whether the data has the form in which Celery saves a group: `{"result": ...}`."""
    for decode in _DECODERS.values():
        with suppress(*_DECODING_ERRORS):
            if isinstance(value := decode(data), dict) and value.keys() == {"result"}:
                return True
    return False


def _check_write(key: str, rights: GrantedPermissions, *, allowed_for_producer: bool) -> None:
    """Raises PermissionDenied unless producers may make this write and the client is a producer."""
    if not allowed_for_producer:
        raise _reserved_key_error(key, "manage")
    if "send" not in rights:
        raise _reserved_key_error(key, "send")


def _reserved_key_error(key: str, needed: str) -> PermissionDenied:
    text = f"the key {key[:255]!r} is reserved for Celery; this write needs the permission {needed}"
    if needed == "manage" and len(_possible_kinds(key)) > 1:
        text += " (to save a group with send, use a short, plain global_keyprefix)"
    return PermissionDenied(text)


def _check_command(queue: str, message: OutMessage) -> None:
    """Raises PermissionDenied unless a message to a worker's command queue is a revocation."""
    # A worker that accepts pickle runs any sender's code, so there is nothing left to protect.
    if message.content_type == "application/x-python-serialize":
        return
    with suppress(KeyError, *_DECODING_ERRORS):
        # `ENVELOPE_PROPERTY` is the property in which Celery's transport stores its metadata.
        encoding, headers, _ = msgspec.json.decode(message.properties[ENVELOPE_PROPERTY])
        command = _DECODERS[message.content_type, encoding](message.body)
        if "compression" not in headers and command["method"] in _PRODUCER_COMMANDS:
            return
    raise PermissionDenied(
        f"the queue {queue[:255]!r} takes Celery's remote-control commands; all but revoke need the"
        " permission manage"
    )


def is_producer_write_to_shared_key(request: SetValue, rights: GrantedPermissions) -> bool:
    """Whether a producer is writing to a key that workers may write too. Such a write must go
    through `set_for_producer`, because its permission depends on the value that is stored now."""
    return "manage" not in rights and (
        "routing" in (kinds := _possible_kinds(request.key)) or len(kinds) > 1
    )


async def set_for_producer(core: OpenDatabase, request: SetValue) -> int:
    """Writes a value for which `is_producer_write_to_shared_key` is true, and returns its version.

    Raises PermissionDenied if that would undo a worker's write, and the errors of `set_value`.
    """
    key = request.key
    while True:
        values: list[StoredValue] = await dispatch_async(core, GetValues(keys=[key]))
        # A missing value is treated as an empty one with version 0.
        stored = values[0] if values else StoredValue(key, 0, b"", 0, 0)
        if request.if_version not in (None, stored.version):
            raise VersionConflict(
                f"key {key!r} has version {stored.version}, not {request.if_version}"
            )
        if key == ROUTES_KEY:
            _check_routes(request, stored.data or b"{}", core.max_message_bytes)
        elif _ROUTING_DATA_KEY.fullmatch(key):
            # This is the in-use marker of a temporary queue, which must be empty and must expire.
            if request.data or request.ttl_ms <= 0:
                raise _reserved_key_error(key, "manage")
            if stored.expires_at_ms > core.clock.now() + request.ttl_ms:
                # Skip the write: an earlier expiry could delete a queue that is still in use.
                return stored.version
        elif stored.data and not _producer_may_store(_possible_kinds(key), stored.data):
            # A producer could not have stored this value, so it may not replace it either.
            raise _reserved_key_error(key, "manage")
        # Write only if the value is still the one that was checked. Otherwise check again.
        with suppress(VersionConflict):
            conditional_write = msgspec.structs.replace(request, if_version=stored.version)
            new_version: int = await dispatch_async(core, conditional_write)
            return new_version


def _check_routes(request: SetValue, stored: bytes, max_bytes: int) -> None:
    """Raises PermissionDenied unless the write adds exactly one permitted binding to the `stored`
    routing table. A binding routes the matching messages of an exchange to a queue."""
    # A producer may fill only half of the maximum size. The rest is reserved for workers, which
    # cannot start without their own bindings.
    if not request.ttl_ms and len(request.data) <= max_bytes // 2:
        with suppress(*_DECODING_ERRORS):
            old = msgspec.json.decode(stored, type=CeleryRoutes)
            new = msgspec.json.decode(request.data, type=CeleryRoutes)
            # The unpacking raises ValueError unless exactly one binding is new.
            [added] = new.bindings - old.bindings
            if new == CeleryRoutes(old.bindings | {added}, old.temporary):
                _check_binding(added, old)
                return
    raise PermissionDenied(
        "the permission send only adds a binding to Celery's routes; this change needs manage"
    )


def _check_binding(added: ExchangeBinding, routes: CeleryRoutes) -> None:
    """Raises PermissionDenied if the binding would copy another queue's messages, which needs
    `manage`.

    Bindings of the type "direct" may overlap, because by default Celery gives all queues the same
    such binding, and sends to each queue by its name.
    """
    for other in routes.bindings:
        if (
            other.exchange == added.exchange
            and other.queue != added.queue
            and {other.exchange_type, added.exchange_type} != {"direct"}
            and _may_overlap(other, added)
        ):
            raise PermissionDenied(
                f"binding queue {added.queue[:255]!r} would copy messages of queue {other.queue!r},"
                " which needs the permission manage; start the new queue's worker first"
            )


def _may_overlap(one: ExchangeBinding, other: ExchangeBinding) -> bool:
    """Whether a routing key might match both bindings. When in doubt, returns True."""
    if "fanout" in (one.exchange_type, other.exchange_type):
        return True
    left, right = one.pattern.split("."), other.pattern.split(".")
    if "#" not in (*left, *right) and len(left) != len(right):
        return False
    # Compare the words from the start and then from the end, each time up to the first "#". In a
    # pattern, "*" matches one word and "#" any number of words.
    for pairs in (zip(left, right, strict=False), zip(left[::-1], right[::-1], strict=False)):
        for words in pairs:
            if "#" in words:
                break
            if "*" not in words and words[0] != words[1]:
                return False
    return True
