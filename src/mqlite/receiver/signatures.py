"""What the parameters and annotations of a handler say."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

from mqlite.api.messages import BaseMessage
from mqlite.receiver.outcomes import Handler

POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)

signature_of: Callable[[Handler], inspect.Signature] = inspect.signature
if sys.version_info >= (3, 14):
    from annotationlib import Format

    # A lazy annotation may name something that is imported only for type checkers.
    signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def parameters(handler: Handler) -> list[inspect.Parameter]:
    """Its parameters; none for a callable without a signature, as some builtins are."""
    try:
        return [*signature_of(handler).parameters.values()]
    except (TypeError, ValueError):
        return []


def resolved(handler: Handler, annotation: Any, *, extras: bool = False) -> Any:
    """The type that one annotation of the handler names; `Any` if it is missing or unknown at run
    time. The handler's other annotations need not resolve. `extras` keeps `Annotated`."""
    if annotation is inspect.Parameter.empty:
        return Any
    while isinstance(handler, partial):
        handler = handler.func
    function = inspect.unwrap(handler)
    names = getattr(function, "__globals__", None) or getattr(
        type(function).__call__, "__globals__", {}
    )
    try:
        holder = SimpleNamespace(__annotations__={"it": annotation})
        return get_type_hints(holder, names, include_extras=extras)["it"]
    except Exception:  # an annotation is any expression
        return Any


def returned(handler: Handler) -> Any:
    """The type that it is declared to return; `Any` if that is unknown."""
    try:
        return resolved(handler, signature_of(handler).return_annotation)
    except (TypeError, ValueError):
        return Any


def may_be_message(kind: Any, *, batch: bool = False) -> bool:
    """Whether a parameter of this type can take a message, or the list of a `batch`."""
    origin, arguments = get_origin(kind) or kind, get_args(kind)
    if origin in (Union, UnionType):
        return any(may_be_message(each, batch=batch) for each in arguments)
    if named := getattr(origin, "__supertype__", None):  # NewType
        return may_be_message(named, batch=batch)
    if getattr(origin, "_name", "") == "Literal":
        return False
    if origin in (Any, object) or not isinstance(origin, type):
        return True
    if getattr(origin, "_is_protocol", False):
        return True
    if batch:
        holds_list = issubclass(origin, Sequence) or origin in Sequence.__mro__
        return holds_list and origin not in (str, bytes) and all(map(may_be_message, arguments))
    return issubclass(origin, BaseMessage) or origin in BaseMessage.__mro__
