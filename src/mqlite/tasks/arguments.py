"""Converts the arguments of a task to the body of its message and back, by their annotations."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, repeat
from pathlib import Path
from types import UnionType
from typing import Any, Final, NamedTuple, Union, get_args, get_origin

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.receiver.outcomes import InvalidPayload
from mqlite.receiver.signatures import (
    POSITIONAL_KINDS,
    effective_signature,
    is_wrapped,
    resolve_annotation,
    return_type_of,
    undecorated_signature,
)
from mqlite.runtime.text_input import to_utf8_without_bom
from mqlite.serialization.decoders import describe_mismatch, make_annotation_decoder
from mqlite.serialization.encoders import (
    check_estimated_size,
    check_json_round_trip,
    check_size,
    to_json,
)
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES

Decode = Callable[[bytes], Any]
_Call = tuple[tuple[Any, ...], dict[str, Any]]

POSITIONAL_COUNT_PROPERTY: Final = "mqlite.positional"
"""The message property that says how many arguments of a decorated task were passed by position.

The body stores arguments by name. But a decorator's wrapper can tell `args` from `kwargs`, so the
worker uses this count to pass them as the original call did.
"""

_UNANNOTATED_HINT: Final = (
    "; without an annotation that resolves at run time, only plain JSON is accepted"
)
_DECODE_ERRORS: Final = (msgspec.DecodeError, ValueError, RecursionError)


class TaskBody(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The body of a task's message."""

    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}


_read_body: Final = msgspec.json.Decoder(TaskBody).decode


class UnknownParameter(Exception):
    """A message names a parameter that this version of the task lacks."""


class _ParameterCodec(NamedTuple):
    """How to decode and check the values of one parameter."""

    decode: Decode
    exact: bool
    """Whether to refuse an object that the worker would receive as plain JSON or as another
    class."""
    annotated: bool
    """Whether the parameter has an annotation other than `Any` that could be resolved."""


class ArgumentCodec:
    """Encodes and decodes the arguments and the result of one task."""

    def __init__(self, task: str, function: Callable[..., Any]) -> None:
        self._task = task
        self._function = function
        self._wrapped = is_wrapped(function)
        """Whether a decorator has wrapped the function."""
        self._outer_parameters = _Parameters(
            task, function, effective_signature(function, lenient=True)
        )
        """The parameters of the function as it is called, with its decorators applied."""
        self._inner_parameters = _Parameters(task, function, undecorated_signature(function))
        """The parameters of the undecorated function."""

    def encode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], get_max_body_bytes: Callable[[], int]
    ) -> tuple[bytes, dict[str, str]]:
        """Returns the body and the properties of the message. `get_max_body_bytes` returns the maximum body
        size.

        Raises TypeError as a direct call would, MessageTooLarge, or InvalidArgument for a value
        that would not arrive unchanged.
        """
        body = self._outer_parameters.encode(args, kwargs, get_max_body_bytes)
        return body, {POSITIONAL_COUNT_PROPERTY: str(len(args))} if self._wrapped else {}

    def decode(self, data: bytes, properties: dict[str, str]) -> _Call:
        """Returns the call's args and kwargs. Raises InvalidPayload or UnknownParameter, neither of
        which quotes a value."""
        try:
            body = _read_body(to_utf8_without_bom(data) or b"{}")
        except _DECODE_ERRORS as error:
            raise InvalidPayload(describe_mismatch(error)) from None
        positional_count = properties.pop(POSITIONAL_COUNT_PROPERTY, "")
        if not self._wrapped:
            return self._outer_parameters.decode(body)
        # The length check keeps `int` from failing on a huge number in a malformed message.
        if positional_count.isdecimal() and len(positional_count) < 10:
            return self._outer_parameters.decode_as_called(body, int(positional_count))
        if not body.args:
            # A message without the count may come from version 0.2.0, which stored arguments under
            # the parameter names of the undecorated function and passed them by position. Try that
            # reading first.
            with suppress(InvalidPayload, UnknownParameter, InvalidArgument):
                args, kwargs = self._inner_parameters.decode(body)
                if self._outer_parameters.accepts(args, kwargs):
                    return args, kwargs
        return self._outer_parameters.decode_as_called(body, len(body.args))

    def decode_by_name(self, data: bytes, properties: dict[str, str]) -> dict[str, Any]:
        """Returns a message's arguments by parameter name. Raises the errors of `decode`."""
        return self._outer_parameters.by_name(*self.decode(data, properties))

    @cached_property
    def _result_decoder(self) -> Decode | None:
        kind = return_type_of(self._function)
        try:
            return None if kind is Any else make_annotation_decoder(kind)
        except (InvalidArgument, NameError, TypeError):
            return None

    def decode_result(self, result: Any) -> Any:
        """Converts a result to the declared return type, if that can be decoded from JSON. Raises
        InvalidArgument."""
        if self._result_decoder is None:
            return result
        try:
            return self._result_decoder(msgspec.json.encode(result))
        except _DECODE_ERRORS as error:
            if self._wrapped:
                return result  # the annotation is the inner function's, not the wrapper's
            raise InvalidArgument(
                f"the result of {self._task} is not of its return type: {describe_mismatch(error)}"
            ) from None


class _Parameters:
    """Encodes and decodes calls for one signature. Annotations are resolved at first use, because
    their names may not exist at declaration time."""

    def __init__(
        self, task: str, function: Callable[..., Any], signature: inspect.Signature
    ) -> None:
        self._task = task
        self._function = function
        self._signature = signature
        self._parameters = signature.parameters
        self._codecs: dict[str, _ParameterCodec] = {}
        by_kind = {each.kind: each.name for each in self._parameters.values()}
        self._var_args = by_kind.get(inspect.Parameter.VAR_POSITIONAL, "")
        """The name of the `*args` parameter, or "" if there is none."""
        self._var_kwargs = by_kind.get(inspect.Parameter.VAR_KEYWORD, "")
        """The name of the `**kwargs` parameter, or "" if there is none."""
        self._positional = [p.name for p in self._parameters.values() if p.kind in POSITIONAL_KINDS]
        """The names of the parameters that can be passed by position, in order."""
        self._keywords = {
            each.name
            for each in self._parameters.values()
            if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)
        }
        """The names of the parameters that can be passed by keyword."""
        ordinary = by_kind.keys() <= {inspect.Parameter.POSITIONAL_OR_KEYWORD}
        self._ordinary_names = [*self._parameters] if ordinary else None
        """The parameter names if all are positional-or-keyword, and otherwise None. A call that
        passes all of them in order can skip the slow `Signature.bind`."""

    def accepts(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError:
            return False
        return True

    def by_name(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        named = dict(self._signature.bind(*args, **kwargs).arguments)
        keywords: dict[str, Any] = named.pop(self._var_kwargs, {})
        return named | keywords

    def encode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], limit: Callable[[], int]
    ) -> bytes:
        """Returns the message body for a call. Arguments are stored by name where Python allows, so
        that a later version of the task can add parameters anywhere."""
        names = self._ordinary_names
        # Check the call with `bind`, unless it passes exactly the ordinary parameters in order.
        if names is None or names[len(args) :] != [*kwargs] or len(args) > len(names):
            try:
                self._signature.bind(*args, **kwargs)
            except TypeError as error:
                raise TypeError(f"{self._task}(): {error}") from None
        check_estimated_size((*args, *kwargs.values()), limit)
        # If some arguments go to `*args`, those before them must stay positional too.
        uses_var_args = len(args) > len(self._positional)
        # Each entry is (name, key, value). `name` is the parameter that receives the value. `key`
        # is the value's key in `body.kwargs`, or None if the value goes into `body.args`.
        entries = [
            (name, name if name in self._keywords and not uses_var_args else None, value)
            for name, value in zip(self._positional_names(), args, strict=False)
        ]
        entries += [(self._parameter_of(key), key, value) for key, value in kwargs.items()]
        encoded = [self._encode_value(*each) for each in entries]
        if (size := sum(map(len, encoded))) > DEFAULT_MAX_MESSAGE_BYTES:
            check_size(size, limit())
        body = TaskBody()
        for (name, key, value), data in zip(entries, encoded, strict=True):
            if key is None:
                body.args.append(self._verify_round_trip(name, key, value, data))
            else:
                body.kwargs[key] = self._verify_round_trip(name, key, value, data)
        return msgspec.json.encode(body)

    def decode(self, body: TaskBody) -> _Call:
        """Decodes a call, passing as many arguments by position as possible."""
        # A fast path for a body that names exactly the ordinary parameters, in order.
        if not body.args and [*body.kwargs] == self._ordinary_names:
            return tuple(map(self._decode_value, body.kwargs, body.kwargs.values())), {}
        args, kwargs = self.decode_as_called(body, 0)
        bound = self._signature.bind(*args, **kwargs)
        return bound.args, bound.kwargs

    def decode_as_called(self, body: TaskBody, count: int) -> _Call:
        """Decodes a call, passing `count` arguments by position as far as the current signature
        allows."""
        if not self._var_kwargs and (unknown := body.kwargs.keys() - self._parameters.keys()):
            raise UnknownParameter(f"task {self._task!r} has no parameter {min(unknown)[:100]!r}")
        try:
            self._signature.bind(*body.args, **body.kwargs)
        except TypeError as error:
            raise InvalidPayload(f"{self._task}(): {error}") from None
        args = [*map(self._decode_value, self._positional_names(), body.args)]
        kwargs = {
            k: self._decode_value(self._parameter_of(k), raw) for k, raw in body.kwargs.items()
        }
        # Turn arguments that were stored by name back into positional ones.
        for name in self._positional[len(args) : count]:
            if name not in kwargs or name not in self._keywords:
                break
            args.append(kwargs.pop(name))
        return tuple(args), kwargs

    def _positional_names(self) -> Iterator[str]:
        """Yields the name of the parameter that receives each positional argument."""
        return chain(self._positional, repeat(self._var_args))

    def _parameter_of(self, keyword: str) -> str:
        """Returns the name of the parameter that receives this keyword argument."""
        return keyword if keyword in self._keywords else self._var_kwargs

    def _encode_value(self, name: str, key: str | None, value: Any) -> bytes:
        try:
            return to_json(value)
        except InvalidArgument as error:
            raise self._argument_error(name, key, error) from None

    def _verify_round_trip(
        self, name: str, key: str | None, value: Any, data: bytes
    ) -> msgspec.Raw:
        """Returns `data`, the JSON of `value`. Raises InvalidArgument if the worker would not
        decode it to the same value."""
        # A default of None makes None valid, even if the annotation omits it.
        if value is None and self._parameters[name].default is None:
            return msgspec.Raw(data)
        codec = self._codec(name)
        try:
            return check_json_round_trip(codec.decode, value, data, require_same_types=codec.exact)
        except InvalidArgument as error:
            raise self._argument_error(name, key, error) from None

    def _argument_error(self, name: str, key: str | None, error: Exception) -> InvalidArgument:
        hint = "" if self._codec(name).annotated else _UNANNOTATED_HINT
        return InvalidArgument(f"argument {key or name!r} of {self._task}: {error}{hint}")

    def _decode_value(self, name: str, raw: msgspec.Raw) -> Any:
        data = bytes(raw)
        if data == b"null" and self._parameters[name].default is None:
            return None
        try:
            return self._codec(name).decode(data)
        except _DECODE_ERRORS as error:
            raise InvalidPayload(f"argument {name!r}: {describe_mismatch(error)}") from None

    def _codec(self, name: str) -> _ParameterCodec:
        """Returns a parameter's cached codec. Raises InvalidArgument if its type cannot be
        decoded."""
        if name not in self._codecs:
            kind = resolve_annotation(
                self._function, self._parameters[name].annotation, include_extras=True
            )
            try:
                decode = make_annotation_decoder(kind)
            except (InvalidArgument, NameError, TypeError) as error:
                raise InvalidArgument(
                    f"parameter {name!r} of {self._task}: {error}; for a database row, pass its id"
                ) from None
            # A `Path` that is passed for `str | Path` arrives as a string. The annotation allows
            # that, so such a parameter does not require the exact class.
            members = get_args(kind) if get_origin(kind) in (Union, UnionType) else ()
            is_str_or_path = str in members and Path in members
            self._codecs[name] = _ParameterCodec(decode, not is_str_or_path, kind is not Any)
        return self._codecs[name]
