"""Builds a handler's arguments from messages, and maps its return value to a result for each
message."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.errors import InvalidArgument
from mqlite.receiver.outcomes import Decided, Handler, InvalidPayload, judge
from mqlite.receiver.signatures import (
    POSITIONAL,
    is_generator,
    may_be_message,
    parameters,
    resolved,
    signature_of,
)
from mqlite.requests import hooks
from mqlite.runtime.text_input import without_bom
from mqlite.serialization.decoders import decoder, describe_mismatch
from mqlite.types.limits import MAX_SEND_BYTES

Prepared = tuple[tuple[Any, ...], Callable[[Any], list[Decided]]]
"""The handler's arguments, which are empty if it must not be called, and a function that maps its
return value or exception to a result for each message."""
Prepare = Callable[[Sequence[BaseMessage]], Prepared]


def body_limit(mq: Any) -> int:
    """Returns the largest body that a handle, transaction or outbox accepts, or the default limit
    if that is unknown."""
    limited = getattr(mq, "core", None) or getattr(mq, "_sender", None)
    return getattr(limited, "max_message_bytes", MAX_SEND_BYTES)


def preparing_for(handler: Handler, kind: Any = None, batch: int = 0) -> Prepare:
    """Returns a function that prepares calls of this handler.

    Without `kind`, the handler receives the message. With `kind`, it receives the body decoded to
    that type, followed by the message if it takes two arguments. With `batch`, it receives lists of
    these.

    Raises InvalidArgument if JSON cannot be decoded to `kind`, or if the handler cannot be called
    in this way.
    """
    prepare = _preparing_for(handler, kind, batch)
    return partial(_hooked, prepare) if hooks.installed else prepare


def _hooked(prepare: Prepare, messages: Sequence[BaseMessage]) -> Prepared:
    """Wraps `prepare` to notify tracing hooks of the start and end of a handler call.

    The handler runs between `prepare` and `decide`, in the same thread or task.
    """
    ended = hooks.handling(messages[0].queue, messages)
    args, decide = prepare(messages)

    def decide_and_notify(result: Any) -> list[Decided]:
        decided = decide(result)
        ended(decided)
        return decided

    return args, decide_and_notify


def _preparing_for(handler: Handler, kind: Any, batch: int) -> Prepare:
    if not callable(handler):
        raise InvalidArgument(f"handler must be a function, got {type(handler).__name__}")
    if is_generator(handler):
        raise InvalidArgument("handler must not be a generator: calling it would do nothing")
    needed = _needed(handler, 1 if kind is None else 2)
    if kind is None:
        if batch:
            return lambda messages: ((messages,), partial(_decided, len(messages), {}))
        return lambda messages: ((messages[0],), _judged)
    if needed == 2:
        check_takes_message(handler, parameters(handler)[1], batch=bool(batch))
    decode = decoder(kind)

    def prepare(messages: Sequence[BaseMessage]) -> Prepared:
        values: list[Any] = []
        valid: list[BaseMessage] = []
        refused: dict[int, Decided] = {}
        for index, message in enumerate(messages):
            try:
                values.append(decoded(decode, message))
                valid.append(message)
            except BaseException as error:
                refused[index] = error
        if not values:
            return (), lambda _: [*refused.values()]
        if batch:
            return (values, valid)[:needed], partial(_decided, len(values), refused)
        return (values[0], valid[0])[:needed], _judged

    return prepare


def _judged(result: Any) -> list[Decided]:
    return [judge(result)]


def _decided(number: int, refused: Mapping[int, Decided], result: Any) -> list[Decided]:
    """Maps a batch handler's return value to a result for each message.

    A list has one entry for each of the `number` messages that the handler received; any other
    value applies to all of them. `refused` has the results of the messages that could not be
    decoded, by their index in the batch.
    """
    if isinstance(result, list) and len(result) != number:
        result = InvalidArgument(
            f"the handler returned a list of {len(result)} for {number} messages; return one"
            " result per message, in order, or None"
        )
    decided = [*map(judge, result)] if isinstance(result, list) else [judge(result)] * number
    for index, why in refused.items():
        decided.insert(index, why)
    return decided


def annotated_payload(handler: Handler) -> type | None:
    """Returns the class in the annotation of the handler's first parameter, if that clearly is not
    a message type."""
    for first in parameters(handler)[:1]:
        kind = resolved(handler, first.annotation)
        if isinstance(kind, type) and kind is not list and not may_be_message(kind):
            return kind
    return None


def check_takes_message(
    handler: Handler, parameter: inspect.Parameter, *, batch: bool = False
) -> None:
    """Raises InvalidArgument if the parameter that gets the message is annotated as another
    type."""
    kind = resolved(handler, parameter.annotation)
    if not may_be_message(kind, batch=batch):
        gets, wanted = (
            ("messages", "list[mqlite.Delivery]") if batch else ("message", "mqlite.Delivery")
        )
        raise InvalidArgument(
            f"handler parameter {parameter.name!r} would get the {gets}, but is annotated as"
            f" {inspect.formatannotation(kind)}; annotate it as {wanted}, give it a default, or"
            " make it a field of the value that is sent"
        )


def _needed(handler: Handler, available: int) -> int:
    """Returns how many arguments to pass to the handler. Raises InvalidArgument if it accepts none,
    or requires more than `available`."""
    try:
        signature = signature_of(handler)
    except (TypeError, ValueError):  # a callable that is implemented in C may have no signature
        return 1
    declared = signature.parameters.values()
    needed = max(sum(p.kind in POSITIONAL and p.default is p.empty for p in declared), 1)
    try:
        signature.bind(*[None] * min(needed, available))
    except TypeError as error:
        expected = "the message" if available == 1 else "the value and optionally the message"
        raise InvalidArgument(f"handler must take {expected}: {error}") from None
    return needed


def decoded(decode: Callable[[bytes], Any], message: BaseMessage) -> Any:
    """Decodes the body. Raises InvalidPayload, which names the invalid field but does not quote the
    body."""
    try:
        return decode(without_bom(message.body))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidPayload(describe_mismatch(error)) from None
