"""Analyzes how a decorator's wrapper calls the function that it wraps.

`functools.wraps` makes a wrapper report the signature of the wrapped function, even if the wrapper
supplies or consumes arguments. The only way to find those arguments without calling the wrapper is
to parse its source.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_READ_ONLY_DICT_METHODS: Final = ("get", "items", "keys", "values")


class Forwarding(NamedTuple):
    """What a wrapper passes to the wrapped function."""

    positional: tuple[str, ...] = ()
    """The positional arguments before `*args`. Each is the name of a variable, or "" for any other
    expression."""
    keywords: tuple[tuple[str, str], ...] = ()
    """The keyword arguments, as pairs of the keyword and its value. The value is the name of a
    variable, or "" for any other expression."""
    removed_keywords: tuple[str, ...] = ()
    """The keywords that the wrapper removes from `**kwargs`."""
    optional_keywords: tuple[str, ...] = ()
    """The keywords that the wrapper sets in `**kwargs`, or passes in only some of its calls."""
    is_exhaustive: bool = False
    """False if the wrapper might supply arguments other than those listed here."""
    returns_result: bool = False
    """Whether the wrapper returns the function's result, such as a coroutine, unchanged."""


def python_function_of(wrapper: Any) -> Any:
    """Returns the Python function that runs when the wrapper is called: the wrapper itself, or its
    bound `__call__`. None if that is not written in Python."""
    if type(wrapper) is FunctionType:
        return wrapper
    call = type(wrapper).__call__
    return MethodType(call, wrapper) if type(call) is FunctionType else None


def analyze_wrapper(wrapper: Any) -> Forwarding | None:
    """Returns what the wrapper passes on; None if it has no source or no recognizable call of its
    `__wrapped__`."""
    function = python_function_of(wrapper)
    definition = function and _definition(function.__code__)
    if not definition:
        return None
    wrapped_names = _names_of_wrapped(wrapper, function)
    calls = [
        (node, arguments)
        for node in ast.walk(definition)
        if isinstance(node, ast.Call)
        and (arguments := _forwarded_arguments(node, wrapped_names)) is not None
    ]
    if not calls:
        return None
    # A wrapper can call the function in several places, as in both branches of an `if`. Use the
    # call with the most arguments: it shows which ones the wrapper can supply.
    call, arguments = max(calls, key=lambda each: len(each[1]) + len(each[0].keywords))
    keywords_of_every_call = set.intersection(
        *({each.arg for each in node.keywords} for node, _ in calls)
    )
    star_indexes = [n for n, each in enumerate(arguments) if isinstance(each, ast.Starred)]
    parameters = definition.args
    consumed, optional, sets_no_other_keys = _kwargs_usage(
        definition, parameters.kwarg.arg if parameters.kwarg else ""
    )
    unpacked_names = [_variable_name(arguments[n].value) for n in star_indexes]  # type: ignore[attr-defined]
    unpacked_names += [_variable_name(each.value) for each in call.keywords if each.arg is None]
    return Forwarding(
        positional=tuple(
            map(_variable_name, arguments[: star_indexes[0]] if star_indexes else arguments)
        ),
        keywords=tuple(
            (each.arg, _variable_name(each.value))
            for each in call.keywords
            if each.arg and each.arg in keywords_of_every_call
        ),
        removed_keywords=consumed,
        optional_keywords=(
            *optional,
            *(k.arg for k in call.keywords if k.arg and k.arg not in keywords_of_every_call),
        ),
        # The analysis is certain if all of these hold: the wrapper sets no unknown key in `kwargs`;
        # the call unpacks exactly the wrapper's own `*args` and `**kwargs`; no positional argument
        # follows `*args`; and the wrapper never reassigns `args`.
        is_exhaustive=sets_no_other_keys
        and unpacked_names == [each.arg for each in (parameters.vararg, parameters.kwarg) if each]
        and star_indexes in ([], [len(arguments) - 1])
        and not (parameters.vararg and _is_assigned(definition, parameters.vararg.arg)),
        returns_result=any(
            ast.unparse(each.func) in wrapped_names and _is_returned(definition, each)
            for each, _ in calls
        ),
    )


@lru_cache(maxsize=256)
def _parse_definition(code: CodeType, file: str) -> _Definition | None:
    """Returns the syntax tree of a function; None if its source is missing or ambiguous."""
    try:
        lines, first_line = inspect.getsourcelines(code)
        # An indented definition does not parse on its own, so put it in an `if 1:` block.
        indented = lines[0][0].isspace()
        tree = ast.parse("if 1:\n" * indented + "".join(lines))
    except Exception:  # the file might be missing, or have changed since the import
        return None
    candidates = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _Definition) and getattr(node, "name", "<lambda>") == code.co_name
    ]
    is_unambiguous = len(candidates) == 1 and first_line == code.co_firstlineno
    return candidates[0] if is_unambiguous else None


def _definition(code: CodeType) -> _Definition | None:
    # The file is part of the cache key, because equal code objects can come from different files.
    return _parse_definition(code, code.co_filename)


def _names_of_wrapped(wrapper: Any, function: Any) -> set[str]:
    """Returns the expressions by which the wrapper's code can refer to the wrapped function."""
    code: CodeType = function.__code__
    visible = {name: function.__globals__.get(name) for name in code.co_names}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # a variable that is not assigned yet
            visible[name] = cell.cell_contents
    # If the wrapper is a callable object, its `__call__` can use an attribute such as `self.func`.
    if isinstance(function, MethodType) and code.co_argcount:
        attributes = getattr(wrapper, "__dict__", {})
        visible |= {f"{code.co_varnames[0]}.{name}": value for name, value in attributes.items()}
    return {name for name, value in visible.items() if value is wrapper.__wrapped__}


def _forwarded_arguments(call: ast.Call, names: set[str]) -> list[ast.expr] | None:
    """Returns the positional arguments that `f(...)` or a call such as `to_thread(f, *args)` passes
    to the wrapped function `f`, which has one of the `names`. None for an unrelated call."""
    if ast.unparse(call.func) in names:
        return call.args
    for index, argument in enumerate(call.args):
        rest = call.args[index + 1 :]
        if ast.unparse(argument) in names and any(isinstance(a, ast.Starred) for a in rest):
            return rest
    return None


def _variable_name(node: ast.expr) -> str:
    """Returns the name if the expression is a plain variable, and otherwise ""."""
    return node.id if isinstance(node, ast.Name) else ""


def _is_assigned(definition: _Definition, name: str) -> bool:
    return any(
        isinstance(node, ast.Name) and node.id == name and not isinstance(node.ctx, ast.Load)
        for node in ast.walk(definition)
    )


def _is_returned(definition: _Definition, call: ast.Call) -> bool:
    """Returns whether the function returns the call's result, directly or through a variable that
    is assigned only once."""
    if isinstance(definition, ast.Lambda):
        return definition.body is call
    nodes = [*_own_nodes(definition)]
    result_variables = {
        _variable_name(target)
        for node in nodes
        if isinstance(node, ast.Assign) and node.value is call
        for target in node.targets
    }
    assignments = [n for n in nodes if isinstance(n, ast.Name) and type(n.ctx) is ast.Store]
    assigned_once = {
        name for name in result_variables if [each.id for each in assignments].count(name) == 1
    }
    return any(
        isinstance(node, ast.Return)
        and node.value is not None
        and (node.value is call or _variable_name(node.value) in assigned_once)
        for node in nodes
    )


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Yields the nodes of a function, skipping nested functions."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, _Definition):
            yield child
            yield from _own_nodes(child)


def _kwargs_usage(
    definition: _Definition, kwargs_name: str
) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
    """Analyzes how a wrapper uses its `**kwargs`.

    Returns the keys that it removes, the keys that it sets, and whether it certainly sets no
    others.
    """
    removed_keys, set_keys, sets_no_other_keys = [], [], True
    parents = {child: node for node in ast.walk(definition) for child in ast.iter_child_nodes(node)}
    for node, parent in parents.items():
        if not (isinstance(node, ast.Name) and node.id == kwargs_name):
            continue
        key, may_write = None, False
        if isinstance(parent, ast.Subscript):  # kwargs[key]
            key, may_write = parent.slice, isinstance(parent.ctx, ast.Store)
        elif isinstance(parent, ast.Attribute):  # kwargs.method(key, ...)
            key = next(iter(getattr(parents[parent], "args", ())), None)
            may_write = parent.attr not in (*_READ_ONLY_DICT_METHODS, "pop")
        elif not isinstance(parent, ast.Compare | ast.FormattedValue):
            # Any other use might change the dict, except unpacking it as `**kwargs`.
            may_write = not (isinstance(parent, ast.keyword) and parent.arg is None)
        # Unless the key is a string literal, a write might set any key.
        if not (isinstance(key, ast.Constant) and isinstance(key.value, str)):
            sets_no_other_keys &= not may_write
        elif may_write:
            set_keys.append(key.value)
        elif getattr(parent, "attr", "") == "pop" or type(getattr(parent, "ctx", 0)) is ast.Del:
            removed_keys.append(key.value)
    return tuple(removed_keys), tuple(set_keys), sets_no_other_keys
