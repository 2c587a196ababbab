"""Payloads: what a handler is called with, and what its answer says of each message."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, get_type_hints

import msgspec

from mqlite import hooks
from mqlite.decoders import decoder, misfit
from mqlite.errors import InvalidArgument
from mqlite.messages import BaseMessage
from mqlite.receiver.outcomes import Decided, Handler, InvalidPayload, judge

Prepared = tuple[tuple[Any, ...], Callable[[Any], list[Decided]]]
"""What a handler is to be called with, nothing if it is not to be called; and what tells from that
which it returns or raises what is decided of each message."""
Prepare = Callable[[Sequence[BaseMessage]], Prepared]


def is_async(handler: Handler) -> bool:
    """Whether a call of it has to be awaited."""
    called = type(handler).__call__ if callable(handler) else None
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(called)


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
    ended = hooks.handling(messages)
    given, decide = prepare(messages)

    def decide_and_tell(answer: Any) -> list[Decided]:
        decided = decide(answer)
        ended(decided)
        return decided

    return given, decide_and_tell


def _preparing_for(handler: Handler, kind: Any, batch: int) -> Prepare:
    if not callable(handler):
        raise InvalidArgument(f"handler must be a function, got {type(handler).__name__}")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise InvalidArgument("handler must not be a generator: calling it would do nothing")
    needed = _needed(handler, 1 if kind is None else 2)
    if kind is None:
        if batch:
            return lambda messages: ((messages,), partial(_decided, len(messages), {}))
        return lambda messages: ((messages[0],), _judged)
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
            f"the handler answers a list of {len(answer)} for {number} messages; give one answer"
            " for each, in their order, or none"
        )
    decided = [*map(judge, answer)] if isinstance(answer, list) else [judge(answer)] * number
    for place, why in refused.items():
        decided.insert(place, why)
    return decided


def annotated_payload(handler: Handler) -> type | None:
    """The class that its first parameter is annotated with, if that is clearly no message."""
    try:
        kind = get_type_hints(handler)[next(iter(inspect.signature(handler).parameters))]
    except Exception:  # annotations are any expression, or missing
        return None
    if not isinstance(kind, type) or kind in (Any, list, *BaseMessage.__mro__):
        return None
    return None if issubclass(kind, BaseMessage) else kind


def taking_message(handler: Handler) -> Handler:
    """The handler; for a function without parameters, one that calls it without the message."""
    if not inspect.isfunction(handler) or inspect.signature(handler).parameters:
        return handler
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        return handler  # to be refused as that
    if not is_async(handler):
        return lambda message: handler()

    async def call(message: BaseMessage) -> Any:
        return await handler()

    return call


def _needed(handler: Handler, most: int) -> int:
    """How many arguments it has to be called with. Raises InvalidArgument where that is none
    or more than there are."""
    try:
        signature = inspect.signature(handler)
    except (TypeError, ValueError):  # what is not written in Python may not tell
        return 1
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = signature.parameters.values()
    needed = max(sum(p.kind in positional and p.default is p.empty for p in parameters), 1)
    try:
        signature.bind(*[None] * min(needed, most))
    except TypeError as error:
        given = "the message" if most == 1 else "the value and, if it takes two, the message"
        raise InvalidArgument(f"handler must take {given}: {error}") from None
    return needed


def decoded(decode: Callable[[bytes], Any], message: BaseMessage) -> Any:
    """Raises InvalidPayload, naming the field that does not fit and none of the body."""
    try:
        return decode(message.body)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidPayload(misfit(error)) from None
