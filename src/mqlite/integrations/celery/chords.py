"""Counts the finished parts of a chord, and sends its callback after the last one.

A Celery chord is a group of tasks (the *header*; each task is a *part*) and a callback that gets
their results. In mqlite's key-value store, a key has both a value and a list. The value of a
chord's key is the number of parts, and its list holds the results of the finished parts.

The part whose result gets the last position in the list sends the callback. If a part runs again,
its result keeps the same position. So a rerun cannot send the callback early, but a rerun of the
last part does send it if the first run died before doing so.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeVar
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


class ChordCounter:
    def __init__(self, backend: ChordBackend) -> None:
        self._backend = backend

    def _keys(self, group_id: str) -> tuple[str, str]:
        """Returns the chord's key, and a second key whose list has one item for each part that was
        added to the running chord."""
        key_for = self._backend.get_key_for_chord
        return key_for(group_id), key_for(group_id, ".added")

    @property
    def _ttl(self) -> float | None:
        return self._backend.ttl_seconds("result_chord_expires")

    def save_header_if_nested(self, group_id: str, results: Any, *rest: Any) -> None:
        """Saves the header if it has nested groups, because the callback's argument must have the
        same structure."""
        # `_regen` is Celery's lazy list, which must not be consumed here.
        lazy = isinstance(results, _regen)
        if not lazy and any(isinstance(result, GroupResult) for result in results):
            header = self._backend.app.GroupResult(group_id, results, *rest)
            key = self._backend.get_key_for_group(group_id)
            data = self._backend.encode({"result": header.as_tuple()})
            self._backend.call_with_retries(lambda mq: mq.set_value(key, data, ttl=self._ttl))

    def set_size(self, group_id: str, size: int) -> None:
        chord_key = self._keys(group_id)[0]
        self._backend.call_with_retries(
            lambda mq: mq.set_value(chord_key, str(size), ttl=self._ttl)
        )

    def add_part(self, group_id: str) -> None:
        """Counts a part that was added to the running chord."""
        added_key, item_id = self._keys(group_id)[1], str(uuid4())
        self._backend.call_with_retries(
            lambda mq: mq.append_item(added_key, b"", id=item_id, ttl=self._ttl)
        )

    def finish_part(self, request: Any, state: str, result: Any) -> None:
        """Records a part's result, and sends the callback if this part is the last."""
        if not request.group or not request.id:
            return
        backend = self._backend
        chord_key, added_key = keys = self._keys(request.group)
        position = self._append(chord_key, request, state, result)
        values = backend.call_with_retries(lambda mq: mq.get_values(keys))
        if chord_key not in values or not values[chord_key].data:
            return  # the header is still being sent, or the chord has finished
        # This part is the last if its position equals the header's size plus the number of parts
        # that were added later.
        if position == int(values[chord_key].data) + (
            values[added_key].item_count if added_key in values else 0
        ):
            self._send_callback(request.group, maybe_signature(request.chord, app=backend.app))
            backend.call_with_retries(lambda mq: mq.delete_values(keys))

    def _append(self, key: str, request: Any, state: str, result: Any) -> int:
        """Appends `[index, task id, state, result]` to the chord's list, and returns its position,
        counted from 1."""
        backend, index = self._backend, request.group_index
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
            return self._append(key, request, state, result_too_large_error(error))

    def _send_callback(self, group_id: str, callback: Any) -> None:
        """Sends the callback with the parts' results, or fails the chord. `stage` tells the error
        message whether collecting the results ("Join") or sending the callback failed."""
        stage = "Join"
        try:
            results = self._results(group_id)
            stage = "Callback"
            callback.delay(results)
        except Exception as error:
            logger.exception("Chord %r raised: %r", group_id, error)
            is_chord_error = isinstance(error, ChordError)
            failure = error if is_chord_error else ChordError(f"{stage} error: {error!r}")
            self._backend.chord_error_from_stack(callback, failure)

    def _results(self, group_id: str) -> Any:
        """Returns the results of all parts. Raises ChordError if a part has failed."""
        backend = self._backend
        # `save_header_if_nested` has saved the header only if it has nested groups.
        if (header := backend.restore_group(group_id, cache=False)) is not None:
            with allow_join_result():
                return header.get(timeout=backend.app.conf.result_chord_join_timeout)
        chord_key = self._keys(group_id)[0]
        parts = [
            backend.decode(item)
            for item in backend.call_with_retries(lambda mq: mq.list_items(chord_key))
        ]
        if backend.options.get("result_chord_ordered", True):
            # Each part is `[index, task id, state, result]`. Parts without an index go last.
            parts.sort(key=lambda part: float("inf") if part[0] is None else part[0])
        return [self._result_or_raise(*part[1:]) for part in parts]

    def _result_or_raise(self, task_id: str, state: str, value: Any) -> Any:
        if state in states.EXCEPTION_STATES:
            value = self._backend.exception_to_python(value)
        if state in states.PROPAGATE_STATES:
            cause = value if isinstance(value, BaseException) else None
            raise ChordError(f"Dependency {task_id} raised {value!r}") from cause
        return value
