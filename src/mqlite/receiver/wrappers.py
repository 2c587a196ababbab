"""Analyzes how a decorator's wrapper calls the function that it wraps.

A worker reads a handler's signature to learn which arguments to pass. A decorator can make that
signature misleading, because `functools.wraps` makes a wrapper report the signature of the wrapped
function. For example, a wrapper might call `handler(session, *args)`. The signature then lists
`session`, although the wrapper supplies that argument.

The only way to find such arguments without calling the wrapper is to parse its source.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from itertools import takewhile
from types import CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_READ_ONLY_DICT_METHODS: Final = ("get", "items", "keys", "values")


class Forwarding(NamedTuple):
    """What a wrapper passes to the wrapped function.

    For `return wrapped(session, 1, *args, user=name, **kwargs)`, `positional` is `("session", "")`
    and `keywords` is `(("user", "name"),)`.
    """

    positional: tuple[str, ...] = ()
    """The positional arguments before `*args`. Each is the name of a variable, or "" for any other
    expression."""
    keywords: tuple[tuple[str, str], ...] = ()
    """The keyword arguments, as pairs of the keyword and its value. The value is the name of a
    variable, or "" for any other expression."""
    removed_keywords: tuple[str, ...] = ()
    """The keywords that the wrapper removes from `**kwargs`."""
    optional_keywords: tuple[str, ...] = ()
    """The keywords that the wrapper's caller may omit, because the wrapper sets them in `**kwargs`,
    or passes them in some but not all of its calls."""
    is_exhaustive: bool = False
    """False if the wrapper might supply arguments other than those listed here."""
    returns_result: bool = False
    """Whether the wrapper returns the wrapped function's result, such as a coroutine, unchanged."""


class _WrappedCall(NamedTuple):
    """A place in the wrapper's source that calls the wrapped function."""

    node: ast.Call
    positional: list[ast.expr]
    """The positional arguments that the wrapped function receives, including any `*args`."""


class _KwargsChanges(NamedTuple):
    """What a wrapper does to its `**kwargs` dict."""

    removed_keys: tuple[str, ...]
    set_keys: tuple[str, ...]
    may_set_other_keys: bool


class _DictAccess(Enum):
    READ = auto()
    SET = auto()
    REMOVE = auto()


def python_function_of(wrapper: Any) -> Any:
    """Returns the Python function that runs when the wrapper is called: the wrapper itself, or the
    `__call__` method of a callable object. Returns None if the code is not written in Python."""
    if type(wrapper) is FunctionType:
        return wrapper
    call = type(wrapper).__call__
    return MethodType(call, wrapper) if type(call) is FunctionType else None


def analyze_wrapper(wrapper: Any) -> Forwarding | None:
    """Returns what the wrapper passes to the wrapped function. Returns None if the wrapper's source
    is not available, or has no recognizable call of the wrapped function."""
    wrapper_function = python_function_of(wrapper)
    if wrapper_function is None:
        return None
    code = wrapper_function.__code__
    definition = _parse_definition(code, code.co_filename)
    if definition is None:
        return None
    wrapped_names = _names_of_wrapped(wrapper, wrapper_function)
    calls = [*_find_wrapped_calls(definition, wrapped_names)]
    if not calls:
        return None

    # A wrapper can make the call in several places, as in both branches of an `if`. Use the call
    # with the most arguments: it shows which ones the wrapper can supply.
    fullest_call = max(calls, key=lambda call: len(call.positional) + len(call.node.keywords))
    before_star = takewhile(lambda node: not isinstance(node, ast.Starred), fullest_call.positional)
    keywords = _explicit_keywords(fullest_call)
    always_passed = set(keywords).intersection(*map(_explicit_keywords, calls))
    sometimes_passed = [name for name in keywords if name not in always_passed]
    kwargs_changes = _find_kwargs_changes(definition)
    # An indirect call, such as `to_thread(wrapped, *args)`, returns another function's result.
    direct_calls = [call for call in calls if ast.unparse(call.node.func) in wrapped_names]
    return Forwarding(
        positional=tuple(map(_variable_name, before_star)),
        keywords=tuple((name, value) for name, value in keywords.items() if name in always_passed),
        removed_keywords=kwargs_changes.removed_keys,
        optional_keywords=(*kwargs_changes.set_keys, *sometimes_passed),
        is_exhaustive=(
            not kwargs_changes.may_set_other_keys
            and _unpacks_only_own_arguments(definition, fullest_call)
        ),
        returns_result=any(_is_returned(definition, call.node) for call in direct_calls),
    )


def has_known_positions(wrapper: Any) -> bool:
    """Returns whether the wrapper's `*args` reach the positions that `effective_signature` assumes.
    The wrapper might still supply further arguments after them, or by keyword."""
    function, forwarding = python_function_of(wrapper), analyze_wrapper(wrapper)
    if function is None:
        return False
    code = function.__code__
    if not code.co_flags & inspect.CO_VARARGS or (forwarding and forwarding.is_exhaustive):
        return True
    definition = _parse_definition(code, code.co_filename)
    if definition is None:
        return False
    own_count = code.co_argcount - isinstance(function, MethodType)
    names = _names_of_wrapped(wrapper, function)
    calls = _find_wrapped_calls(definition, names | _find_aliases(definition, names))
    positions = {_position_of_own_args(definition, call) for call in calls}
    return positions == {len(forwarding.positional) if forwarding else own_count}


def _find_aliases(definition: _Definition, wrapped_names: set[str]) -> set[str]:
    """Returns the expressions and local variables that take the wrapped function's positional
    arguments: `cast(T, wrapped)`, `partial(wrapped, **keywords)`, and what they are assigned to."""
    aliases = {*wrapped_names}
    for node in ast.walk(definition):
        if isinstance(node, ast.Call):
            shape = ast.unparse(node.func).rpartition(".")[2], len(node.args)
            if shape in (("cast", 2), ("partial", 1)) and ast.unparse(node.args[-1]) in aliases:
                aliases.add(ast.unparse(node))
    assignments = {
        (ast.unparse(node.targets[0]), ast.unparse(node.value) in aliases)
        for node in ast.walk(definition)
        if isinstance(node, ast.Assign)
    }
    return aliases | {name for name, _ in assignments if (name, False) not in assignments}


@lru_cache(maxsize=256)
def _parse_definition(code: CodeType, filename: str) -> _Definition | None:
    """Returns the syntax tree of a function; None if its source is missing or ambiguous.

    The body does not use `filename`. The parameter is there for the cache key, because code objects
    from different files can compare equal.
    """
    try:
        lines, first_line_number = inspect.getsourcelines(code)
        source = "".join(lines)
        if source[0].isspace():  # an indented definition parses only inside a block
            source = "if 1:\n" + source
        tree = ast.parse(source)
    except Exception:  # the file might be missing, or have changed since the import
        return None
    candidates = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _Definition) and getattr(node, "name", "<lambda>") == code.co_name
    ]
    is_unambiguous = len(candidates) == 1 and first_line_number == code.co_firstlineno
    return candidates[0] if is_unambiguous else None


def _names_of_wrapped(wrapper: Any, wrapper_function: Any) -> set[str]:
    """Returns the expressions by which the wrapper's code can refer to the wrapped function: global
    variables, closure variables, and attributes such as `self.func`."""
    code: CodeType = wrapper_function.__code__
    value_by_name = {name: wrapper_function.__globals__.get(name) for name in code.co_names}
    for name, cell in zip(code.co_freevars, wrapper_function.__closure__ or (), strict=True):
        with suppress(ValueError):  # a variable that is not assigned yet
            value_by_name[name] = cell.cell_contents
    if isinstance(wrapper_function, MethodType) and code.co_argcount:  # a callable object
        self_name = code.co_varnames[0]
        for name, value in getattr(wrapper, "__dict__", {}).items():
            value_by_name[f"{self_name}.{name}"] = value
    return {name for name, value in value_by_name.items() if value is wrapper.__wrapped__}


def _find_wrapped_calls(definition: _Definition, wrapped_names: set[str]) -> Iterator[_WrappedCall]:
    """Yields the direct calls, `wrapped(...)`, and indirect ones such as
    `to_thread(wrapped, *args)`."""
    for node in ast.walk(definition):
        if not isinstance(node, ast.Call):
            continue
        if ast.unparse(node.func) in wrapped_names:
            yield _WrappedCall(node, positional=node.args)
            continue
        for index, argument in enumerate(node.args):
            later_arguments = node.args[index + 1 :]
            if ast.unparse(argument) in wrapped_names and _has_star(later_arguments):
                yield _WrappedCall(node, positional=later_arguments)
                break


def _has_star(arguments: list[ast.expr]) -> bool:
    return any(isinstance(argument, ast.Starred) for argument in arguments)


def _explicit_keywords(call: _WrappedCall) -> dict[str, str]:
    """Maps each keyword that the call spells out to the name of the variable that it passes."""
    keywords = call.node.keywords
    return {keyword.arg: _variable_name(keyword.value) for keyword in keywords if keyword.arg}


def _unpacks_only_own_arguments(definition: _Definition, call: _WrappedCall) -> bool:
    """Returns whether the call forwards the wrapper's own `*args` and `**kwargs`, and unpacks
    nothing else. The wrapper must not reassign `args`, or pass a positional argument after it."""
    star_args, star_kwargs = definition.args.vararg, definition.args.kwarg
    own_names = [parameter.arg for parameter in (star_args, star_kwargs) if parameter]
    unpacked = [node.value for node in call.positional if isinstance(node, ast.Starred)]
    unpacked += [keyword.value for keyword in call.node.keywords if keyword.arg is None]
    if [_variable_name(node) for node in unpacked] != own_names:
        return False
    if _has_star(call.positional[:-1]):
        return False
    return star_args is None or not _is_assigned(definition, star_args.arg)


def _position_of_own_args(definition: _Definition, call: _WrappedCall) -> int | None:
    """Returns how many arguments precede the wrapper's unchanged `*args`; None if that is unknown."""
    star_args = definition.args.vararg
    if star_args is None or _is_assigned(definition, star_args.arg):
        return None
    for position, node in enumerate(call.positional):
        if isinstance(node, ast.Starred):
            return position if _variable_name(node.value) == star_args.arg else None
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
    """Returns whether the wrapper returns the call's result, directly or through a variable that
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
    assigned_names = [
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    ]
    assigned_once = {name for name in result_variables if assigned_names.count(name) == 1}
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


def _find_kwargs_changes(definition: _Definition) -> _KwargsChanges:
    kwargs_name = definition.args.kwarg.arg if definition.args.kwarg else ""
    parents = {child: node for node in ast.walk(definition) for child in ast.iter_child_nodes(node)}
    removed_keys = []
    set_keys = []
    may_set_other_keys = False
    for node in parents:
        if not (isinstance(node, ast.Name) and node.id == kwargs_name):
            continue
        access, key = _classify_dict_use(node, parents)
        if isinstance(key, ast.Constant) and isinstance(key.value, str):
            if access is _DictAccess.SET:
                set_keys.append(key.value)
            elif access is _DictAccess.REMOVE:
                removed_keys.append(key.value)
        elif access is _DictAccess.SET:  # the key is not a string literal, so it could be any
            may_set_other_keys = True
    return _KwargsChanges(tuple(removed_keys), tuple(set_keys), may_set_other_keys)


def _classify_dict_use(
    variable: ast.Name, parents: dict[ast.AST, ast.AST]
) -> tuple[_DictAccess, ast.expr | None]:
    """Returns what one use of a dict variable does, and the expression of the key, if there is one.
    An unrecognized use counts as `SET`, because it might change the dict."""
    parent = parents[variable]
    match parent:
        case ast.Subscript(slice=key, ctx=ast.Store()):  # kwargs[key] = value
            return _DictAccess.SET, key
        case ast.Subscript(slice=key, ctx=ast.Del()):  # del kwargs[key]
            return _DictAccess.REMOVE, key
        case ast.Subscript(slice=key):  # kwargs[key]
            return _DictAccess.READ, key
        case ast.Attribute(attr=method):  # kwargs.method(key, ...)
            call = parents[parent]
            first_argument = None
            if isinstance(call, ast.Call) and call.func is parent and call.args:
                first_argument = call.args[0]
            if method == "pop":
                return _DictAccess.REMOVE, first_argument
            if method in _READ_ONLY_DICT_METHODS:
                return _DictAccess.READ, first_argument
            return _DictAccess.SET, first_argument
        case ast.Compare() | ast.FormattedValue():  # key in kwargs, or f"{kwargs}"
            return _DictAccess.READ, None
        case ast.keyword(arg=None):  # **kwargs
            return _DictAccess.READ, None
    return _DictAccess.SET, None
