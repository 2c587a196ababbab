"""Stops clients that only submit Celery tasks from forging results or controlling workers.

Celery keeps four kinds of data in mqlite's key-value store:

- The *result* of each task.
- *Groups*: lists of tasks that were submitted together.
- The state of *chords*. A chord is a group with a callback that runs after all of its tasks. The
  state includes the chord's *size*, which is its number of tasks.
- *Routing data*: the table that maps messages to queues, and a marker for each temporary queue that
  is still in use.

Celery also sends remote-control commands, such as "revoke" (cancel a task), to workers' queues.

What a client may write depends on its permission:

- A worker has `manage`, and may write everything.
- A *producer*, which submits tasks, has `send`. It may store groups, routing data and chord sizes.
  It may also delete results and groups, and revoke tasks. It may not store a result.
- A client with only `listen` may write none of this.

The checks recognize Celery's data by its key in the store, and Celery's commands by the name of
their queue. The data is therefore protected even before it exists.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

from mqlite.broker.auth import GrantedPermissions
from mqlite.broker.celery_routes import (
    DECODING_ERRORS,
    check_routing_table_write,
)
from mqlite.embedded.core import OpenDatabase
from mqlite.embedded.dispatch import dispatch_async
from mqlite.errors import PermissionDenied, VersionConflict
from mqlite.requests.base import Request
from mqlite.requests.jobs import Enqueue
from mqlite.requests.resumable import Gather
from mqlite.requests.sending import Send
from mqlite.requests.values import AppendItem, DeleteValues, GetValues, SetValue
from mqlite.types.jobs import with_cancel_jobs
from mqlite.types.messages import OutMessage
from mqlite.types.values import StoredValue
from mqlite.wire.celery import (
    ENVELOPE_PROPERTY,
    HASHED_RESULT_KEY_PREFIX,
    QUEUE_IN_USE_KEY_PREFIX,
    ROUTES_KEY,
)

_DataKind = Literal["result", "group", "chord", "routing"]

_AT_START_OR_AFTER_PREFIX: Final = r"(?<![^:_.-])"
"""Matches at the start of a key, or after one of the characters `:_.-`. Celery's setting
`global_keyprefix` puts a prefix before every key, and that prefix ends with one of them."""
_KEY_PATTERNS: Final[dict[_DataKind, re.Pattern[str]]] = {
    "result": re.compile(_AT_START_OR_AFTER_PREFIX + "celery-task-meta-"),
    "group": re.compile(_AT_START_OR_AFTER_PREFIX + "celery-taskset-meta-"),
    "chord": re.compile(_AT_START_OR_AFTER_PREFIX + "chord-unlock-"),
}
_HASHED_KEY: Final = re.compile(HASHED_RESULT_KEY_PREFIX + "[0-9a-f]{64}")
"""Matches a hashed key. mqlite's Celery integration replaces a long or unprintable key with its
hash, which does not reveal the kind of data."""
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


def check_write_permission(request: Request[Any], permissions: GrantedPermissions) -> None:
    """Raises PermissionDenied if the client may not make this write. This looks only at the
    request; `set_for_producer` has the checks that depend on the value that is already stored."""
    if "manage" in permissions:
        return
    match request:
        case Send() if _COMMAND_QUEUE.search(request.queue):
            for message in request.messages:
                _require_revoke_command(request.queue, message)
        # Both requests enqueue jobs, and each job puts a message into a queue.
        case Enqueue() | Gather():
            for job in with_cancel_jobs(request.jobs):
                if _COMMAND_QUEUE.search(job.queue):
                    _require_revoke_command(job.queue, job.message)
        case SetValue() if kinds := _possible_kinds(request.key):
            may_store = _producer_may_store(kinds, request.data)
            _require_producer_access(request.key, permissions, allowed_for_producer=may_store)
        case AppendItem() if _possible_kinds(request.key):
            _require_producer_access(request.key, permissions, allowed_for_producer=False)
        case DeleteValues():
            for key in request.keys:
                if kinds := _possible_kinds(key):
                    may_delete = "result" in kinds or "group" in kinds
                    _require_producer_access(key, permissions, allowed_for_producer=may_delete)


def is_command_queue(name: str) -> bool:
    return _COMMAND_QUEUE.search(name) is not None


def _possible_kinds(key: str) -> set[_DataKind]:
    """Returns the kinds of Celery data that a key may hold; the set is empty for a user's own key.

    A key can be ambiguous. A hashed key may hold a result, a group or a chord. A key that matches
    several of `_KEY_PATTERNS` may hold any of the matching kinds.
    """
    if _ROUTING_DATA_KEY.fullmatch(key):
        return {"routing"}
    if _HASHED_KEY.fullmatch(key):
        return {*_KEY_PATTERNS}
    return {kind for kind, pattern in _KEY_PATTERNS.items() if pattern.search(key)}


def _producer_may_store(kinds: set[_DataKind], data: bytes) -> bool:
    """Whether a producer may store this data under a key that may hold these `kinds` of data.

    Anything may go under a key that is known to hold a group or routing data. Otherwise the data
    itself must show that it is harmless: a chord's size is a number, and a group has a fixed form.
    Arbitrary data is refused, because the key might belong to a task's result, which the producer
    could then forge.
    """
    if kinds in ({"group"}, {"routing"}):
        return True
    return ("chord" in kinds and data.isdigit()) or ("group" in kinds and _is_saved_group(data))


def _is_saved_group(data: bytes) -> bool:
    """Whether the data has the form in which Celery saves a group: `{"result": ...}`."""
    for decode in _DECODERS.values():
        with suppress(*DECODING_ERRORS):
            if isinstance(value := decode(data), dict) and value.keys() == {"result"}:
                return True
    return False


def _require_producer_access(
    key: str, permissions: GrantedPermissions, *, allowed_for_producer: bool
) -> None:
    """Checks a write to one of Celery's keys by a client that lacks `manage`.

    `allowed_for_producer` says whether the `send` permission is enough for this write. Raises
    PermissionDenied if `send` is not enough, or if the client lacks `send`.
    """
    if not allowed_for_producer:
        raise _reserved_key_error(key, "manage")
    if "send" not in permissions:
        raise _reserved_key_error(key, "send")


def _reserved_key_error(key: str, permission: str) -> PermissionDenied:
    text = (
        f"the key {key[:255]!r} is reserved for Celery; this write needs the permission"
        f" {permission}"
    )
    if permission == "manage" and len(_possible_kinds(key)) > 1:
        text += " (to save a group with send, use a short, plain global_keyprefix)"
    return PermissionDenied(text)


def _require_revoke_command(queue: str, message: OutMessage) -> None:
    """Raises PermissionDenied unless a message to a worker's command queue is a revocation."""
    # A pickled command is unsafe to decode, so allow it unchecked. That adds no risk: either the
    # worker refuses pickle and ignores the command, or the worker accepts pickle, and then any
    # sender can already run arbitrary code in the worker.
    if message.content_type == "application/x-python-serialize":
        return
    with suppress(KeyError, *DECODING_ERRORS):
        # `ENVELOPE_PROPERTY` is the property in which Celery's transport stores its metadata.
        encoding, headers, *_ = msgspec.json.decode(message.properties[ENVELOPE_PROPERTY])
        command = _DECODERS[message.content_type, encoding](message.body)
        # A worker would decompress the body first, and might then read a different command.
        if "compression" not in headers and command["method"] in _PRODUCER_COMMANDS:
            return
    raise PermissionDenied(
        f"the queue {queue[:255]!r} takes Celery's remote-control commands; all but revoke need the"
        " permission manage"
    )


def is_producer_write_to_shared_key(request: SetValue, permissions: GrantedPermissions) -> bool:
    """Whether a client without `manage` is writing to a key that workers may write too: a key for
    routing data, or one whose kind of data is ambiguous.

    Such a write could overwrite a worker's data. It must go through `set_for_producer`, which
    checks the stored value first.
    """
    if "manage" in permissions:
        return False
    kinds = _possible_kinds(request.key)
    return "routing" in kinds or len(kinds) > 1


async def set_for_producer(core: OpenDatabase, request: SetValue) -> int:
    """Stores a producer's value under a key that workers also write. Returns the new version.

    Raises PermissionDenied if the write would destroy data that a worker has stored. Raises
    VersionConflict if the request expects a different version of the stored value.
    """
    key = request.key
    while True:
        values: list[StoredValue] = await dispatch_async(core, GetValues(keys=[key]))
        stored = values[0] if values else StoredValue(key, version=0, data=b"")
        if request.if_version not in (None, stored.version):
            raise VersionConflict(
                f"key {key!r} has version {stored.version}, not {request.if_version}"
            )
        if key == ROUTES_KEY:
            check_routing_table_write(request, stored.data or b"{}", core.max_message_bytes)
        elif _ROUTING_DATA_KEY.fullmatch(key):  # The in-use marker of a temporary queue.
            _check_in_use_marker(request)
            if stored.expires_at_ms > core.clock.now() + request.ttl_ms:
                # The write would make the marker expire earlier, and a queue that is still in use
                # could then be deleted. So skip it.
                return stored.version
        else:
            _check_may_replace(key, stored.data)
        # Write only if the value is still the one that was checked. Otherwise check again.
        with suppress(VersionConflict):
            conditional_write = msgspec.structs.replace(request, if_version=stored.version)
            new_version: int = await dispatch_async(core, conditional_write)
            return new_version


def _check_in_use_marker(request: SetValue) -> None:
    """Raises PermissionDenied unless the request writes a valid marker for a temporary queue. A
    valid marker has no data, and has a time to live."""
    if request.data or request.ttl_ms <= 0:
        raise _reserved_key_error(request.key, "manage")


def _check_may_replace(key: str, stored_data: bytes) -> None:
    """Raises PermissionDenied if the key holds a worker's data, such as a task's result.

    The store does not record who wrote a value. But if a producer would not be allowed to store the
    existing value, then a worker must have stored it.
    """
    if stored_data and not _producer_may_store(_possible_kinds(key), stored_data):
        raise _reserved_key_error(key, "manage")
