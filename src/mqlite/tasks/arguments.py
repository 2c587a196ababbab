"""Converts the arguments of a task to the body of its message and back, by their annotations."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from types import UnionType
from typing import Any, Final, NamedTuple, Union, get_args, get_origin

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.receiver.outcomes import InvalidPayload
from mqlite.receiver.signatures import resolved, returned, signature_of
from mqlite.runtime.text_input import without_bom
from mqlite.serialization.decoders import annotation_decoder, misfit
from mqlite.serialization.encoders import to_json_for

Decode = Callable[[bytes], Any]

_UNANNOTATED: Final = (
    "; without an annotation that resolves at run time, only plain JSON is accepted"
)
_UNREADABLE: Final = (msgspec.DecodeError, ValueError, RecursionError)


class TaskBody(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The body of a task's message."""

    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}


_read_body: Final = msgspec.json.Decoder(TaskBody).decode


class UnknownParameter(Exception):
    """A message names a parameter that this version of the task lacks."""


class _ParameterCodec(NamedTuple):
    decode: Decode
    exact: bool
    annotated: bool


class Arguments:
    """The parameters of one task. Annotations are read at first use, when their names exist."""

    def __init__(self, task: str, function: Callable[..., Any]) -> None:
        self._task = task
        self._function = function
        self._signature = signature_of(function)
        self._parameters = self._signature.parameters
        self._codecs: dict[str, _ParameterCodec] = {}
        by_kind = {each.kind: each.name for each in self._parameters.values()}
        self._var_args = by_kind.get(inspect.Parameter.VAR_POSITIONAL)
        self._var_kwargs = by_kind.get(inspect.Parameter.VAR_KEYWORD)
        ordinary = by_kind.keys() <= {inspect.Parameter.POSITIONAL_OR_KEYWORD}
        self._names = [*self._parameters] if ordinary else None
        """Where these are given in order, `Signature.bind` is not needed, which is slow."""

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Stores arguments by name where Python allows, so that parameters can be added anywhere.
        Raises TypeError as the call would, and InvalidArgument for a value that would not arrive."""
        if (
            (names := self._names) is not None
            and names[len(args) :] == [*kwargs]
            and len(args) <= len(names)
        ):
            values = zip(names, (*args, *kwargs.values()), strict=True)
            return msgspec.json.encode(TaskBody(kwargs={n: self._encoded(n, v) for n, v in values}))
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._task}(): {error}") from None
        body = TaskBody()
        by_position = self._var_args in given
        for name, value in given.items():
            parameter = self._parameters[name]
            if name == self._var_args:
                body.args += [self._encoded(name, each) for each in value]
            elif name == self._var_kwargs:
                body.kwargs |= {key: self._encoded(name, each, key) for key, each in value.items()}
            elif parameter.kind is parameter.POSITIONAL_ONLY or (
                by_position and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
            ):
                body.args.append(self._encoded(name, value))
            else:
                body.kwargs[name] = self._encoded(name, value)
        return msgspec.json.encode(body)

    def decode(self, data: bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Raises InvalidPayload and UnknownParameter, neither of which quotes a value."""
        try:
            body = _read_body(without_bom(data) or b"{}")
        except _UNREADABLE as error:
            raise InvalidPayload(misfit(error)) from None
        if not body.args and [*body.kwargs] == self._names:
            return tuple(map(self._decoded, body.kwargs, body.kwargs.values())), {}
        if not self._var_kwargs and (unknown := body.kwargs.keys() - self._parameters.keys()):
            raise UnknownParameter(f"task {self._task!r} has no parameter {min(unknown)[:100]!r}")
        try:
            bound = self._signature.bind(*body.args, **body.kwargs)
        except TypeError as error:
            raise InvalidPayload(f"{self._task}(): {error}") from None
        given = bound.arguments
        for name, raw in given.items():
            if name == self._var_args:
                given[name] = tuple(self._decoded(name, each) for each in raw)
            elif name == self._var_kwargs:
                given[name] = {key: self._decoded(name, each) for key, each in raw.items()}
            else:
                given[name] = self._decoded(name, raw)
        return bound.args, bound.kwargs

    @cached_property
    def _result_decoder(self) -> Decode | None:
        kind = returned(self._function)
        try:
            return None if kind is Any else annotation_decoder(kind)
        except (InvalidArgument, NameError, TypeError):
            return None

    def decode_result(self, result: Any) -> Any:
        """The result as the declared type, where JSON can hold that. Raises InvalidArgument."""
        if self._result_decoder is None:
            return result
        try:
            return self._result_decoder(msgspec.json.encode(result))
        except _UNREADABLE as error:
            raise InvalidArgument(
                f"the result of {self._task} is not of its return type: {misfit(error)}"
            ) from None

    def _encoded(self, name: str, value: Any, key: str = "") -> msgspec.Raw:
        if value is None and self._parameters[name].default is None:
            return msgspec.Raw(b"null")
        decode, exact, annotated = self._codec(name)
        try:
            return to_json_for(decode, value, exact=exact)
        except InvalidArgument as error:
            hint = "" if annotated else _UNANNOTATED
            raise InvalidArgument(
                f"argument {key or name!r} of {self._task}: {error}{hint}"
            ) from None

    def _decoded(self, name: str, raw: msgspec.Raw) -> Any:
        data = bytes(raw)
        if data == b"null" and self._parameters[name].default is None:
            return None
        try:
            return self._codec(name).decode(data)
        except _UNREADABLE as error:
            raise InvalidPayload(f"argument {name!r}: {misfit(error)}") from None

    def _codec(self, name: str) -> _ParameterCodec:
        """Raises InvalidArgument."""
        if name not in self._codecs:
            kind = resolved(self._function, self._parameters[name].annotation, extras=True)
            try:
                decode = annotation_decoder(kind)
            except (InvalidArgument, NameError, TypeError) as error:
                raise InvalidArgument(
                    f"parameter {name!r} of {self._task}: {error}; for a database row, pass its id"
                ) from None
            # With `str | Path`, the task has said that it also takes a path as text.
            members = get_args(kind) if get_origin(kind) in (Union, UnionType) else ()
            takes_text = str in members and Path in members
            self._codecs[name] = _ParameterCodec(decode, not takes_text, kind is not Any)
        return self._codecs[name]
