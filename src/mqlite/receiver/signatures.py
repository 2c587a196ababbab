"""Inspects the parameters and annotations of handlers, looking through their decorators.

A wrapper is the function that a decorator returns, and the inner function is its `__wrapped__`.
`inspect.signature` reports the inner function's parameters, which is wrong if the wrapper adds or
removes arguments. `wrappers.analyze_wrapper` finds out how a wrapper calls the inner function.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from inspect import Parameter, Signature
from types import MethodType, SimpleNamespace, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

from mqlite.api.messages import BaseMessage
from mqlite.receiver.outcomes import Handler

POSITIONAL_KINDS: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
SUPPLIED_BY_DECORATOR: Final = object()
"""A placeholder default, which makes a parameter optional because a decorator might supply it."""

undecorated_signature: Callable[..., Signature] = inspect.signature
if sys.version_info >= (3, 14):
    from annotationlib import Format

    # A lazy annotation can name something that is imported only for type checkers. Evaluating it
    # would raise NameError, which `FORWARDREF` avoids.
    undecorated_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def _inner(handler: Any) -> Any:
    """Returns the callable inside a partial, method, wrapper or callable object; None for anything
    else."""
    if isinstance(handler, partial):
        return handler.func
    if type(handler) is MethodType:
        return handler.__func__
    if hasattr(handler, "__wrapped__"):
        return handler.__wrapped__
    call = type(handler).__call__ if callable(handler) else None
    return MethodType(call, handler) if inspect.isfunction(call) else None


def is_wrapped(handler: Any) -> bool:
    """Returns whether the handler has a decorator, which can observe whether arguments are passed
    by position or by keyword."""
    return handler is not None and (hasattr(handler, "__wrapped__") or is_wrapped(_inner(handler)))


def _behaves_like(handler: Any, test: Callable[[Any], bool]) -> bool:
    """Returns whether the handler satisfies `test`, or returns the result of an inner function that
    satisfies it."""
    if test(handler) or (callable(handler) and test(type(handler).__call__)):
        return True
    if (inner := _inner(handler)) is None or not _behaves_like(inner, test):
        return False
    if isinstance(handler, partial | MethodType) or not hasattr(handler, "__wrapped__"):
        return True
    from mqlite.receiver.wrappers import analyze_wrapper

    return bool((forwarded := analyze_wrapper(handler)) and forwarded.returns_result)


def is_async(handler: Handler) -> bool:
    """Returns whether the handler's result must be awaited."""
    return _behaves_like(handler, inspect.iscoroutinefunction)


def is_generator(handler: Handler) -> bool:
    """Returns whether calling the handler only creates a generator, sync or async."""
    return _behaves_like(handler, inspect.isgeneratorfunction) or _behaves_like(
        handler, inspect.isasyncgenfunction
    )


def effective_signature(handler: Any, *, lenient: bool = False) -> Signature:
    """Returns the signature with which the handler must be called, allowing for arguments that its
    decorators supply or consume.

    With `lenient`, if a wrapper might supply unknown arguments, the parameters behind its `*args`
    and `**kwargs` become optional. Raises TypeError and ValueError, as `inspect.signature` does.
    """
    declared = undecorated_signature(handler)
    if not is_wrapped(handler):
        return declared
    inner = _inner(handler)
    # Trust a `__signature__` that the decorator has set, but not one that `wraps` has copied.
    explicit_signature = getattr(handler, "__signature__", None)
    if explicit_signature is not None and explicit_signature is not getattr(
        inner, "__signature__", None
    ):
        return declared

    # A partial or a method binds some arguments of the inner callable. To find the parameters that
    # remain, bind the same arguments to a dummy function that has the inner signature.
    def stand_in() -> None: ...

    vars(stand_in)["__signature__"] = signature = effective_signature(inner, lenient=lenient)
    if isinstance(handler, partial):
        return undecorated_signature(partial(stand_in, *handler.args, **handler.keywords))
    if type(handler) is MethodType:
        return undecorated_signature(MethodType(stand_in, handler.__self__))
    # A callable object and `functools.lru_cache` pass their arguments on unchanged.
    if not hasattr(handler, "__wrapped__") or hasattr(type(handler), "cache_info"):
        return signature
    return _wrapper_signature(handler, signature, lenient)


def _wrapper_signature(wrapper: Any, inner: Signature, lenient: bool) -> Signature:
    """Returns the signature with which a wrapper must be called. `inner` is the signature of its
    inner function."""
    from mqlite.receiver.wrappers import Forwarding, analyze_wrapper, python_function_of

    wrapper_function = python_function_of(wrapper)
    wrapper_parameters = [
        *undecorated_signature(
            wrapper_function or _takes_all, follow_wrapped=False
        ).parameters.values()
    ]
    kinds = {each.kind for each in wrapper_parameters}
    named_parameters = [
        each
        for each in wrapper_parameters
        if each.kind in (*POSITIONAL_KINDS, Parameter.KEYWORD_ONLY)
    ]
    wrapper_positional = tuple(
        each.name for each in named_parameters if each.kind in POSITIONAL_KINDS
    )
    # If the source cannot be analyzed, assume that the wrapper passes these on in order.
    forwarded = analyze_wrapper(wrapper) or Forwarding(wrapper_positional)
    inner_positional = [
        each.name for each in inner.parameters.values() if each.kind in POSITIONAL_KINDS
    ]
    # Maps each inner parameter that the wrapper passes explicitly to the name of the wrapper's
    # variable that provides the value, or to "" if the value is another kind of expression.
    source_by_inner_name = dict(zip(inner_positional, forwarded.positional, strict=False)) | dict(
        forwarded.keywords
    )

    # `functools.wraps` has overwritten the wrapper's annotations, so each of its parameters takes
    # the annotation of the inner parameter to which it is passed.
    inner_name_by_source = {variable: name for name, variable in source_by_inner_name.items()}
    accepted: dict[str, Parameter] = {}
    for each in named_parameters:
        inner_parameter = inner.parameters.get(inner_name_by_source.get(each.name, each.name))
        accepted[each.name] = each.replace(
            annotation=inner_parameter.annotation if inner_parameter else each.empty
        )

    # The remaining inner parameters are reachable through the wrapper's `*args` and `**kwargs`.
    takes_args, takes_kwargs = Parameter.VAR_POSITIONAL in kinds, Parameter.VAR_KEYWORD in kinds
    for each in inner.parameters.values():
        if each.name in source_by_inner_name or each.name in accepted:
            # The wrapper passes or declares this parameter itself. If it is positional and the
            # wrapper does not pass it by position, the next value in `*args` would land on it.
            # Later parameters are then reachable only by keyword.
            takes_args &= (
                each.name in inner_positional[: len(forwarded.positional)]
                or each.name not in inner_positional
            )
            continue
        kind = each.kind
        if kind is Parameter.POSITIONAL_OR_KEYWORD and not takes_args:
            kind = Parameter.KEYWORD_ONLY
        # Kinds are ordered as in a signature, so `>=` means keyword-only or `**kwargs`.
        is_reachable = takes_kwargs if kind >= Parameter.KEYWORD_ONLY else takes_args
        if is_reachable:
            may_be_supplied = each.name in forwarded.optional_keywords or (
                lenient and not forwarded.is_exhaustive
            )
            accepted[each.name] = (_optional(each) if may_be_supplied else each).replace(kind=kind)
    # Add the keywords that the wrapper takes out of `kwargs` for its own use.
    for name in forwarded.removed_keywords:
        with suppress(ValueError):  # the key is not a valid identifier
            accepted.setdefault(
                name, Parameter(name, Parameter.KEYWORD_ONLY, default=SUPPLIED_BY_DECORATOR)
            )

    ordered = sorted(accepted.values(), key=lambda each: each.kind)
    for index, each in enumerate(ordered[1:], 1):
        if each.kind in POSITIONAL_KINDS and ordered[index - 1].default is not each.empty:
            # Python allows no required parameter after one with a default.
            ordered[index] = _optional(each)
    return inner.replace(parameters=ordered)


def _takes_all(*args: Any, **kwargs: Any) -> None:
    """Stands in for a wrapper that is not written in Python."""


def _optional(parameter: Parameter) -> Parameter:
    variadic = parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    required = parameter.default is parameter.empty and not variadic
    return parameter.replace(default=SUPPLIED_BY_DECORATOR) if required else parameter


def parameters_of(handler: Handler) -> list[Parameter]:
    """Returns the handler's parameters; none for a callable without a signature, such as some
    builtins."""
    try:
        return [*effective_signature(handler).parameters.values()]
    except (TypeError, ValueError):
        return []


def resolve_annotation(handler: Handler, annotation: Any, *, include_extras: bool = False) -> Any:
    """Resolves one annotation of the handler to a type; `Any` if it is missing or undefined at run
    time.

    The handler's other annotations need not be resolvable. `include_extras` keeps `Annotated` metadata.
    """
    if annotation is Parameter.empty:
        return Any
    while (inner := _inner(handler)) is not None:
        handler = inner
    module_globals = getattr(handler, "__globals__", {})
    try:
        # `get_type_hints` fails if any annotation of an object cannot be resolved, so give it an
        # object that has only this annotation.
        holder = SimpleNamespace(__annotations__={"it": annotation})
        return get_type_hints(holder, module_globals, include_extras=include_extras)["it"]
    except Exception:  # an annotation can be any expression
        return Any


def return_type_of(handler: Handler) -> Any:
    """Returns the handler's declared return type; `Any` if that is unknown."""
    try:
        return resolve_annotation(handler, undecorated_signature(handler).return_annotation)
    except (TypeError, ValueError):
        return Any


def may_be_message(kind: Any, *, batch: bool = False) -> bool:
    """Returns whether a parameter with the type annotation `kind` accepts a message or, with
    `batch`, a list of messages. Returns True if that cannot be determined, as for a protocol."""
    origin, type_arguments = get_origin(kind) or kind, get_args(kind)
    if origin in (Union, UnionType):
        return any(may_be_message(each, batch=batch) for each in type_arguments)
    if supertype := getattr(origin, "__supertype__", None):  # NewType
        return may_be_message(supertype, batch=batch)
    if getattr(origin, "_name", "") == "Literal":
        return False
    if origin in (Any, object) or not isinstance(origin, type):
        return True
    if getattr(origin, "_is_protocol", False):
        return True
    if batch:
        # Accept subclasses of `Sequence`, and also its base classes, such as `Iterable`.
        holds_list = issubclass(origin, Sequence) or origin in Sequence.__mro__
        return (
            holds_list and origin not in (str, bytes) and all(map(may_be_message, type_arguments))
        )
    return issubclass(origin, BaseMessage) or origin in BaseMessage.__mro__
