"""Counts the finished parts of a chord, and sends its callback after the last part.

A Celery chord is a group of tasks and a callback that gets their results. The group is called the
*header*, and each of its tasks is a *part*.

Each chord has a key in mqlite's key-value store, where a key has both a value and a list. The value
is the number of parts. Each part appends its result to the list, and is told the result's position.
In a chord of three parts, the part that gets position 3 sends the callback.

A part can run twice, for example after a crash. The second run appends nothing, and gets the same
position as the first run. So a rerun cannot send the callback early. And if the part at position 3
crashes before sending the callback, its rerun sends the callback.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar
from uuid import uuid4

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, allow_join_result
from celery.utils.functional import _regen
from kombu.exceptions import EncodeError

from mqlite.errors import MessageTooLarge
from mqlite.integrations.celery.database import logger

if TYPE_CHECKING:
    from mqlite.embedded import Outbox
    from mqlite.queue import MQ

T = TypeVar("T")


class ChordBackend(Protocol):
    """What chords need of the result backend."""

    options: dict[str, Any]

    def call_with_retries(self, call: Callable[[MQ | Outbox], T]) -> T: ...

    def ttl_seconds(self, setting: str) -> float | None: ...

    def __getattr__(self, name: str) -> Any:
        """The members of Celery's base class, which has no type annotations."""


def result_too_large_error(error: MessageTooLarge) -> Exception:
    """Converts the error to an EncodeError, for which Celery marks the task as failed."""
    failure: Exception = EncodeError(f"the result is too large for the mqlite backend: {error}")
    return failure


class _FinishedPart(NamedTuple):
    """The result of one part. It is stored in the chord's list, encoded as an array of these
    fields."""

    index_in_header: int | None
    task_id: str
    state: str
    result: Any


class ChordCounter:
    """Keeps the state of a result backend's chords. `group_id` is the id of a chord's header."""

    def __init__(self, backend: ChordBackend) -> None:
        self._backend = backend

    def _chord_key(self, group_id: str) -> str:
        key: str = self._backend.get_key_for_chord(group_id)
        return key

    def _added_parts_key(self, group_id: str) -> str:
        """Returns the key that counts late parts. Celery lets a task add parts to a chord that is
        already running. This key's list has one empty item for each such part."""
        key: str = self._backend.get_key_for_chord(group_id, ".added")
        return key

    @property
    def _ttl(self) -> float | None:
        return self._backend.ttl_seconds("result_chord_expires")

    def save_header_if_nested(self, group_id: str, results: Any, *rest: Any) -> None:
        """Saves the header's structure if the header contains nested groups. The callback must get
        the results nested in the same way, and the chord's flat list cannot express that."""
        # `_regen` is Celery's lazy list, which must not be consumed here.
        lazy = isinstance(results, _regen)
        if not lazy and any(isinstance(result, GroupResult) for result in results):
            header = self._backend.app.GroupResult(group_id, results, *rest)
            key = self._backend.get_key_for_group(group_id)
            data = self._backend.encode({"result": header.as_tuple()})
            self._backend.call_with_retries(lambda mq: mq.set_value(key, data, ttl=self._ttl))

    def set_size(self, group_id: str, size: int) -> None:
        """Stores the number of parts in the header."""
        chord_key = self._chord_key(group_id)
        self._backend.call_with_retries(
            lambda mq: mq.set_value(chord_key, str(size), ttl=self._ttl)
        )

    def add_part(self, group_id: str) -> None:
        """Counts a part that was added to the running chord."""
        added_key = self._added_parts_key(group_id)
        item_id = str(uuid4())
        self._backend.call_with_retries(
            lambda mq: mq.append_item(added_key, b"", id=item_id, ttl=self._ttl)
        )

    def finish_part(self, request: Any, state: str, result: Any) -> None:
        """Records a part's result, and sends the callback if this part is the last."""
        if not request.group or not request.id:
            return
        backend = self._backend
        chord_key = self._chord_key(request.group)
        added_key = self._added_parts_key(request.group)
        keys = (chord_key, added_key)
        position = self._append_result(chord_key, request, state, result)
        values = backend.call_with_retries(lambda mq: mq.get_values(keys))
        if chord_key not in values or not values[chord_key].data:
            return  # the header is still being sent, or the chord has already finished
        header_size = int(values[chord_key].data)
        added_count = values[added_key].item_count if added_key in values else 0
        if position == header_size + added_count:
            self._send_callback(request.group, maybe_signature(request.chord, app=backend.app))
            backend.call_with_retries(lambda mq: mq.delete_values(keys))

    def _append_result(self, key: str, request: Any, state: str, result: Any) -> int:
        """Appends a `_FinishedPart` to the chord's list, and returns its position, from 1."""
        backend = self._backend
        index = request.group_index
        data = backend.encode([index, request.id, state, backend.encode_result(result, state)])
        # The item's id includes the part's index, because a header may contain a task id twice.
        item_id = backend.get_key_for_task(request.id, f".{index}")
        try:
            return backend.call_with_retries(
                lambda mq: mq.append_item(key, data, id=item_id, ttl=self._ttl)
            )
        except MessageTooLarge as error:
            if state not in states.EXCEPTION_STATES:
                raise result_too_large_error(error) from None
            # The part has failed and its exception is too large, so record this short error
            # instead.
            return self._append_result(key, request, state, result_too_large_error(error))

    def _send_callback(self, group_id: str, callback: Any) -> None:
        """Sends the callback with the parts' results, or fails the chord."""
        stage = "Join"  # for the error message; a join is Celery's word for collecting results
        try:
            results = self._collect_results(group_id)
            stage = "Callback"
            callback.delay(results)
        except Exception as error:
            logger.exception("Chord %r raised: %r", group_id, error)
            is_chord_error = isinstance(error, ChordError)
            failure = error if is_chord_error else ChordError(f"{stage} error: {error!r}")
            self._backend.chord_error_from_stack(callback, failure)

    def _collect_results(self, group_id: str) -> Any:
        """Returns the results of all parts. Raises ChordError if a part has failed."""
        backend = self._backend
        # `save_header_if_nested` has saved the header only if it has nested groups.
        if (header := backend.restore_group(group_id, cache=False)) is not None:
            with allow_join_result():
                return header.get(timeout=backend.app.conf.result_chord_join_timeout)
        chord_key = self._chord_key(group_id)
        parts = [
            _FinishedPart(*backend.decode(item))
            for item in backend.call_with_retries(lambda mq: mq.list_items(chord_key))
        ]
        if backend.options.get("result_chord_ordered", True):
            parts.sort(key=_header_order)
        return [self._result_or_raise(part) for part in parts]

    def _result_or_raise(self, part: _FinishedPart) -> Any:
        value = part.result
        if part.state in states.EXCEPTION_STATES:
            value = self._backend.exception_to_python(value)
        if part.state in states.PROPAGATE_STATES:
            cause = value if isinstance(value, BaseException) else None
            raise ChordError(f"Dependency {part.task_id} raised {value!r}") from cause
        return value


def _header_order(part: _FinishedPart) -> float:
    """The sort key that restores the header's order. Parts without an index go last."""
    return float("inf") if part.index_in_header is None else part.index_in_header
