"""Builds a handler's arguments from messages, and maps its return value to a result for each
message.

Such a result is a `HandlerResult`: an outcome such as `Complete`, or an exception. `to_handler_result` converts
one returned or raised value to a `HandlerResult`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.errors import InvalidArgument
from mqlite.receiver.outcomes import Handler, HandlerResult, InvalidPayload, to_handler_result
from mqlite.receiver.signatures import (
    POSITIONAL_KINDS,
    effective_signature,
    is_generator,
    may_be_message,
    parameters_of,
    resolve_annotation,
)
from mqlite.requests import hooks
from mqlite.runtime.text_input import to_utf8_without_bom
from mqlite.serialization.decoders import describe_mismatch, make_decoder
from mqlite.types.limits import MAX_SEND_BYTES

PreparedCall = tuple[tuple[Any, ...], Callable[[Any], list[HandlerResult]]]
"""A pair that describes one handler call. The first item is the handler's arguments; it is empty if
no message could be decoded, and the handler must then not be called. The second is a function that
maps the handler's return value or exception to a result for each message."""
CallPreparer = Callable[[Sequence[BaseMessage]], PreparedCall]


def max_body_bytes(mq: Any) -> int:
    """Returns the largest body that a handle, transaction or outbox accepts, or the default limit
    if that is unknown."""
    # An embedded handle keeps the limit in `core`, and a transaction or outbox in `_sender`.
    limit_owner = getattr(mq, "core", None) or getattr(mq, "_sender", None)
    return getattr(limit_owner, "max_message_bytes", MAX_SEND_BYTES)


def make_call_preparer(handler: Handler, value_type: Any = None, batch: int = 0) -> CallPreparer:
    """Returns a function that takes the messages for one call of this handler, and returns the
    `PreparedCall` call.

    Without `value_type`, the handler receives the message. With `value_type`, it receives the body
    decoded to that type, followed by the message if it takes two arguments. `batch` is the batch
    size; unless it is 0, each argument is a list with one item for each message.

    Raises InvalidArgument if JSON cannot be decoded to `value_type`, or if the handler cannot be
    called in this way.
    """
    prepare = _build_prepare(handler, value_type, batch)
    return partial(_prepare_with_hooks, prepare) if hooks.installed_hooks else prepare


def _prepare_with_hooks(prepare: CallPreparer, messages: Sequence[BaseMessage]) -> PreparedCall:
    """Wraps `prepare` to notify tracing hooks of the start and end of a handler call.

    The handler runs between `prepare` and `to_results`, in the same thread or task.
    """
    notify_end = hooks.enter_handler_hooks(messages[0].queue, messages)
    args, to_results = prepare(messages)

    def to_results_and_notify(result: Any) -> list[HandlerResult]:
        results = to_results(result)
        notify_end(results)
        return results

    return args, to_results_and_notify


def _build_prepare(handler: Handler, value_type: Any, batch: int) -> CallPreparer:
    if not callable(handler):
        raise InvalidArgument(f"handler must be a function, got {type(handler).__name__}")
    if is_generator(handler):
        raise InvalidArgument("handler must not be a generator: calling it would do nothing")
    argument_count = _argument_count(handler, 1 if value_type is None else 2)
    if value_type is None:
        if batch:
            return lambda messages: ((messages,), partial(_batch_results, len(messages), {}))
        return lambda messages: ((messages[0],), _single_result)
    if argument_count == 2:
        check_takes_message(handler, parameters_of(handler)[1], batch=bool(batch))
    decode = make_decoder(value_type)

    def prepare(messages: Sequence[BaseMessage]) -> PreparedCall:
        values: list[Any] = []
        decoded_messages: list[BaseMessage] = []
        decode_errors: dict[int, HandlerResult] = {}
        for index, message in enumerate(messages):
            try:
                values.append(decode_body(decode, message))
                decoded_messages.append(message)
            except BaseException as error:
                decode_errors[index] = error
        if not values:
            return (), lambda _: [*decode_errors.values()]
        # The slices leave out the messages if the handler takes only the decoded values.
        if batch:
            return (values, decoded_messages)[:argument_count], partial(
                _batch_results, len(values), decode_errors
            )
        return (values[0], decoded_messages[0])[:argument_count], _single_result

    return prepare


def _single_result(result: Any) -> list[HandlerResult]:
    return [to_handler_result(result)]


def _batch_results(
    message_count: int, decode_errors: Mapping[int, HandlerResult], result: Any
) -> list[HandlerResult]:
    """Maps what a batch handler returned or raised to a result for each message.

    A returned list must have one entry for each of the `message_count` messages that the handler
    received; any other value applies to all of them. The handler did not receive the messages that
    could not be decoded. Their results are in `decode_errors`, by their index in the whole batch.
    """
    if isinstance(result, list) and len(result) != message_count:
        result = InvalidArgument(
            f"the handler returned a list of {len(result)} for {message_count} messages; return one"
            " result per message, in order, or None"
        )
    results = (
        [*map(to_handler_result, result)]
        if isinstance(result, list)
        else [to_handler_result(result)] * message_count
    )
    for index, decode_error in decode_errors.items():
        results.insert(index, decode_error)
    return results


def annotated_payload_type(handler: Handler) -> type | None:
    """Returns the class in the annotation of the handler's first parameter, if that clearly is not
    a message type."""
    for first in parameters_of(handler)[:1]:
        value_type = resolve_annotation(handler, first.annotation)
        if (
            isinstance(value_type, type)
            and value_type is not list
            and not may_be_message(value_type)
        ):
            return value_type
    return None


def check_takes_message(
    handler: Handler, parameter: inspect.Parameter, *, batch: bool = False
) -> None:
    """Raises InvalidArgument if the parameter that gets the message is annotated as another
    type."""
    value_type = resolve_annotation(handler, parameter.annotation)
    if not may_be_message(value_type, batch=batch):
        noun, expected_annotation = (
            ("messages", "list[mqlite.Delivery]") if batch else ("message", "mqlite.Delivery")
        )
        raise InvalidArgument(
            f"handler parameter {parameter.name!r} would get the {noun}, but is annotated as"
            f" {inspect.formatannotation(value_type)}; annotate it as {expected_annotation}, give it a"
            " default, or make it a field of the value that is sent"
        )


def _argument_count(handler: Handler, available: int) -> int:
    """Returns how many arguments to pass to the handler: the number of its required positional
    parameters, but at least one. Raises InvalidArgument if the handler accepts no argument, or
    requires more than `available`."""
    try:
        signature = effective_signature(handler)
    except (TypeError, ValueError):  # a callable that is implemented in C may have no signature
        return 1
    declared = signature.parameters.values()
    argument_count = max(
        sum(p.kind in POSITIONAL_KINDS and p.default is p.empty for p in declared), 1
    )
    try:
        signature.bind(*[None] * min(argument_count, available))
    except TypeError as error:
        expected = "the message" if available == 1 else "the value and optionally the message"
        raise InvalidArgument(f"handler must take {expected}: {error}") from None
    return argument_count


def decode_body(decode: Callable[[bytes], Any], message: BaseMessage) -> Any:
    """Decodes the body. Raises InvalidPayload, which names the invalid field but does not quote the
    body."""
    try:
        return decode(to_utf8_without_bom(message.body))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidPayload(describe_mismatch(error)) from None
