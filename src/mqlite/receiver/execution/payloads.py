"""Builds a handler's arguments from messages, and maps its return value back to the messages.

A handler takes either the message itself, or its payload: the JSON body, decoded to a type that the
application chose. A batch handler takes a list of those. After the call, each message gets a
`HandlerResult`, which is an outcome such as `Complete`, or an exception.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, get_args, get_origin

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.errors import InvalidArgument
from mqlite.receiver.outcomes import (
    RELEASE,
    Handler,
    HandlerResult,
    InvalidPayload,
    to_handler_result,
)
from mqlite.receiver.signatures import (
    POSITIONAL_KINDS,
    effective_signature,
    evaluate_annotation,
    is_generator,
    may_be_message,
    parameters_of,
    resolve_annotation,
)
from mqlite.runtime.text_input import to_utf8_without_bom
from mqlite.serialization.decoders import describe_mismatch, make_decoder
from mqlite.serialization.tagged_unions import union_members
from mqlite.types.messages import is_follower_token

HandlerArgs = tuple[Any, ...]
"""The positional arguments of a handler call. Empty if no message could be decoded; the handler
must then not be called."""
ResultMapper = Callable[[Any], list[HandlerResult]]
"""Takes what the handler returned or raised, and returns the result for each message."""
CallPreparer = Callable[[Sequence[BaseMessage]], tuple[HandlerArgs, ResultMapper]]
"""Takes the messages for one handler call, and returns what is needed before and after the call."""
OnUndecodable = Callable[[BaseMessage, InvalidPayload], HandlerResult]
CheckMessage = Callable[[BaseMessage], None]
"""Raises InvalidPayload for a message that must be treated like one that cannot be decoded."""


def make_call_preparer(
    handler: Handler,
    payload_type: Any = None,
    batch_size: int = 0,
    on_undecodable: OnUndecodable | None = None,
    check_message: CheckMessage | None = None,
) -> CallPreparer:
    """Inspects a handler once, and returns the function that prepares each of its calls.

    Without `payload_type`, the handler receives the message. With it, the handler receives the
    payload, followed by the message if it takes two arguments. Unless `batch_size` is 0, each
    argument is a list with one item for each message.

    Raises InvalidArgument if JSON cannot be decoded to `payload_type`, or if the handler cannot be
    called in this way.
    """
    if payload_type is None:
        check_message_handler(handler)
        if check_message is None:
            return _pass_message_list if batch_size else _pass_one_message
    return _make_decoding_preparer(
        handler, payload_type, on_undecodable, check_message, is_batch=bool(batch_size)
    )


def _pass_one_message(messages: Sequence[BaseMessage]) -> tuple[HandlerArgs, ResultMapper]:
    args = (messages[0],)
    return args, _map_single_result


def _pass_message_list(messages: Sequence[BaseMessage]) -> tuple[HandlerArgs, ResultMapper]:
    args = (messages,)
    return args, partial(_map_batch_results, passed_count=len(messages), decode_errors={})


def _make_decoding_preparer(
    handler: Handler,
    payload_type: Any,
    on_undecodable: OnUndecodable | None,
    check_message: CheckMessage | None,
    *,
    is_batch: bool,
) -> CallPreparer:
    """Returns the preparer for a handler that takes payloads, or only some messages."""
    _check_callable(handler)
    also_takes_message = payload_type is not None and _count_arguments(handler, max_count=2) == 2
    if also_takes_message:
        check_takes_message(handler, parameters_of(handler)[1], batch=is_batch)
    decode = None if payload_type is None else make_decoder(payload_type)

    def decode_and_prepare(messages: Sequence[BaseMessage]) -> tuple[HandlerArgs, ResultMapper]:
        payloads: list[Any] = []
        valid_messages: list[BaseMessage] = []
        decode_errors: dict[int, HandlerResult] = {}
        for index, message in enumerate(messages):
            if index - 1 in decode_errors and is_follower_token(message.lock_token):
                decode_errors[index] = RELEASE
                continue
            try:
                if check_message is not None:
                    check_message(message)
                payloads.append(decode_body(decode, message) if decode else message)
                valid_messages.append(message)
            except InvalidPayload as error:
                decode_errors[index] = on_undecodable(message, error) if on_undecodable else error
            except BaseException as error:
                decode_errors[index] = error
        if not payloads:  # no call is made, so each message's result is its decode error
            return (), lambda _: [*decode_errors.values()]
        args: HandlerArgs
        if not is_batch:
            args = (payloads[0], valid_messages[0]) if also_takes_message else (payloads[0],)
            return args, _map_single_result
        args = (payloads, valid_messages) if also_takes_message else (payloads,)
        return args, partial(
            _map_batch_results, passed_count=len(payloads), decode_errors=decode_errors
        )

    return decode_and_prepare


def _map_single_result(returned: Any) -> list[HandlerResult]:
    return [to_handler_result(returned)]


def _map_batch_results(
    returned: Any, *, passed_count: int, decode_errors: Mapping[int, HandlerResult]
) -> list[HandlerResult]:
    """Maps what a batch handler returned or raised to a result for each message.

    A returned list must have one entry for each of the `passed_count` messages that the handler
    received. Any other value applies to all of them. The handler did not receive the messages that
    could not be decoded; `decode_errors` has their results, by their index in the whole batch.
    """
    if isinstance(returned, list) and len(returned) != passed_count:
        returned = InvalidArgument(
            f"the handler returned a list of {len(returned)} for {passed_count} messages; return one"
            " result per message, in order, or None"
        )
    if isinstance(returned, list):
        results = [*map(to_handler_result, returned)]
    else:
        results = [to_handler_result(returned)] * passed_count
    for index, decode_error in decode_errors.items():
        results.insert(index, decode_error)
    return results


def describe_missing_type(handler: Handler) -> str:
    """Returns what is wrong if the handler's first parameter is annotated as something that can be
    neither a message nor a list of messages."""
    for parameter in parameters_of(handler)[:1]:
        annotation = resolve_annotation(handler, parameter.annotation)
        if not (may_be_message(annotation) or may_be_message(annotation, batch=True)):
            return (
                f"handler parameter {parameter.name!r} gets the message, but is annotated as"
                f" {inspect.formatannotation(annotation)}; pass type= for the decoded JSON body, or"
                " annotate the message as mqlite.Delivery"
            )
    return ""


def infer_payload_type(handler: Handler, *, is_batch: bool) -> Any:
    """Returns the type that the annotation of the handler's first parameter gives a payload, or
    None if the handler takes the message. Raises InvalidArgument."""
    _check_callable(handler)
    parameters = parameters_of(handler)
    if not parameters or parameters[0].annotation is inspect.Parameter.empty:
        return None
    name, annotation = parameters[0].name, parameters[0].annotation
    try:
        payload_type = evaluate_annotation(handler, annotation, include_extras=True)
    except Exception as error:  # an annotation can be any expression
        raise InvalidArgument(
            f"cannot resolve the annotation of handler parameter {name!r}: {error}; define or import"
            " it in the module, above the handler and outside `if TYPE_CHECKING`, or pass type="
        ) from None
    if is_batch:
        if (get_origin(payload_type) or payload_type) not in (list, Sequence, Collection, Iterable):
            raise InvalidArgument(
                f"with batch, handler parameter {name!r} gets a list, but is annotated as"
                f" {inspect.formatannotation(payload_type)}; annotate it as list[...]"
            )
        if not get_args(payload_type):
            return None
        [payload_type] = get_args(payload_type)
    for member in union_members(payload_type):
        if _is_message_class(member):
            return None
        if not is_batch and any(_is_message_class(item) for item in get_args(member)):
            raise InvalidArgument(f"handler parameter {name!r} takes several messages; pass batch=")
    return Any if payload_type is object else payload_type


def _is_message_class(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, BaseMessage)


def check_message_handler(handler: Handler) -> None:
    """Raises InvalidArgument unless the handler can be called with the message as its only
    argument."""
    _check_callable(handler)
    _count_arguments(handler, max_count=1)


def _check_callable(handler: Handler) -> None:
    if not callable(handler):
        raise InvalidArgument(f"handler must be a function, got {type(handler).__name__}")
    if is_generator(handler):
        raise InvalidArgument("handler must not be a generator: calling it would do nothing")


def check_takes_message(
    handler: Handler, parameter: inspect.Parameter, *, batch: bool = False
) -> None:
    """Raises InvalidArgument if the parameter that gets the message is annotated as another
    type. With `batch`, the parameter gets a list of messages."""
    annotation = resolve_annotation(handler, parameter.annotation)
    if not may_be_message(annotation, batch=batch):
        noun = "messages" if batch else "message"
        expected_annotation = "list[mqlite.Delivery]" if batch else "mqlite.Delivery"
        raise InvalidArgument(
            f"handler parameter {parameter.name!r} would get the {noun}, but is annotated as"
            f" {inspect.formatannotation(annotation)}; annotate it as {expected_annotation}, give it a"
            " default, or make it a field of the value that is sent"
        )


def _count_arguments(handler: Handler, *, max_count: int) -> int:
    """Returns how many arguments to pass to the handler: the number of its required positional
    parameters, but at least one. Raises InvalidArgument if the handler accepts no argument, or
    requires more than `max_count`."""
    try:
        signature = effective_signature(handler)
    except (TypeError, ValueError):  # a callable that is implemented in C may have no signature
        return 1
    required_count = sum(
        parameter.kind in POSITIONAL_KINDS and parameter.default is parameter.empty
        for parameter in signature.parameters.values()
    )
    argument_count = max(required_count, 1)
    try:
        signature.bind(*[None] * min(argument_count, max_count))
    except TypeError as error:
        expected = "the message" if max_count == 1 else "the value and optionally the message"
        raise InvalidArgument(f"handler must take {expected}: {error}") from None
    return argument_count


def decode_body(decode: Callable[[bytes], Any], message: BaseMessage) -> Any:
    """Returns the message's payload. Raises InvalidPayload, which names the invalid field but does
    not quote the body."""
    try:
        return decode(to_utf8_without_bom(message.body))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidPayload(describe_mismatch(error)) from None
