"""Payloads: what a handler is called with, and what its answer says of each message."""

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
from mqlite.serialization.decoders import decoder, misfit
from mqlite.types.limits import MAX_SEND_BYTES

Prepared = tuple[tuple[Any, ...], Callable[[Any], list[Decided]]]
"""What a handler is to be called with, nothing if it is not to be called; and what tells from that
which it returns or raises what is decided of each message."""
Prepare = Callable[[Sequence[BaseMessage]], Prepared]


def body_limit(mq: Any) -> int:
    """The largest body that a handle, a transaction or an outbox accepts, as far as it knows."""
    limited = getattr(mq, "core", None) or getattr(mq, "_sender", None)
    return getattr(limited, "max_message_bytes", MAX_SEND_BYTES)


def preparing_for(handler: Handler, kind: Any = None, batch: int = 0) -> Prepare:
    """How to call this handler: with a message; with a `kind`, with the body as that, and the
    message too if it takes two arguments; for a `batch` with lists of these.

    Raises InvalidArgument for a kind that JSON cannot be decoded to, and for a handler that
    every message would fail with, or none be handled by.
    """
    prepare = _preparing_for(handler, kind, batch)
    return partial(_hooked, prepare) if hooks.installed else prepare


def _hooked(prepare: Prepare, messages: Sequence[BaseMessage]) -> Prepared:
    """A handler runs between its preparation and the decision, in the same thread or task."""
    ended = hooks.handling(messages[0].queue, messages)
    given, decide = prepare(messages)

    def decide_and_tell(answer: Any) -> list[Decided]:
        decided = decide(answer)
        ended(decided)
        return decided

    return given, decide_and_tell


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
        fitting: list[BaseMessage] = []
        refused: dict[int, Decided] = {}
        for place, message in enumerate(messages):
            try:
                values.append(decoded(decode, message))
                fitting.append(message)
            except BaseException as error:
                refused[place] = error
        if not values:
            return (), lambda _: [*refused.values()]
        if batch:
            return (values, fitting)[:needed], partial(_decided, len(values), refused)
        return (values[0], fitting[0])[:needed], _judged

    return prepare


def _judged(answer: Any) -> list[Decided]:
    return [judge(answer)]


def _decided(number: int, refused: Mapping[int, Decided], answer: Any) -> list[Decided]:
    """What the answer for so many messages decides: a list has something for each of them, and
    everything else is for all. The others were `refused`, by their places."""
    if isinstance(answer, list) and len(answer) != number:
        answer = InvalidArgument(
            f"the handler returned a list of {len(answer)} for {number} messages; return one"
            " result per message, in order, or None"
        )
    decided = [*map(judge, answer)] if isinstance(answer, list) else [judge(answer)] * number
    for place, why in refused.items():
        decided.insert(place, why)
    return decided


def annotated_payload(handler: Handler) -> type | None:
    """The class that its first parameter is annotated with, if that is clearly no message."""
    for first in parameters(handler)[:1]:
        kind = resolved(handler, first.annotation)
        if isinstance(kind, type) and kind is not list and not may_be_message(kind):
            return kind
    return None


def check_takes_message(
    handler: Handler, parameter: inspect.Parameter, *, batch: bool = False
) -> None:
    """Raises InvalidArgument if the parameter that gets the message is annotated as another type."""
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


def _needed(handler: Handler, most: int) -> int:
    """How many arguments it has to be called with. Raises InvalidArgument where that is none
    or more than there are."""
    try:
        signature = signature_of(handler)
    except (TypeError, ValueError):  # what is not written in Python may not tell
        return 1
    declared = signature.parameters.values()
    needed = max(sum(p.kind in POSITIONAL and p.default is p.empty for p in declared), 1)
    try:
        signature.bind(*[None] * min(needed, most))
    except TypeError as error:
        given = "the message" if most == 1 else "the value and optionally the message"
        raise InvalidArgument(f"handler must take {given}: {error}") from None
    return needed


def decoded(decode: Callable[[bytes], Any], message: BaseMessage) -> Any:
    """Raises InvalidPayload, naming the field that does not fit and none of the body."""
    try:
        return decode(without_bom(message.body))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidPayload(misfit(error)) from None
