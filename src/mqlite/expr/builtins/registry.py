"""The registry of the expression language's builtins, and the helpers for declaring them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, TypeAlias

from mqlite.expr.types import Signature, Type, TypeCheckError, function_type
from mqlite.expr.values import Uint8, Value

TypeRule: TypeAlias = Callable[[list[Type]], Type]
"""A compile-time check that takes the types of a call's arguments. It returns the result type, or
raises TypeCheckError."""

Implementation: TypeAlias = Callable[..., Any]

_VARIADIC_FUNCTION = Type("func(...interface {}) (interface {}, error)", "function")


@dataclass(frozen=True, slots=True)
class LoopRule:
    """The syntax and typing of a builtin that loops over a collection."""

    compute_result_type: Callable[[Type, Type | None], Type]
    """Computes the result type from the collection's type and the body's type. The body's type is
    None if the call has no body."""
    requires_bool_body: bool = False
    loop_variable_types: Mapping[str, Type] = field(default_factory=dict)
    """The types of the variables that the body may use besides `#`, by name: "index" for `#index`,
    and "acc" for `#acc`."""
    argument_kinds: tuple[str, ...] = ("value", "predicate")
    """How the parser reads each argument: "value" is an ordinary expression, and "predicate" is the
    parser's word for the body, boolean or not. A trailing "?" makes the argument optional."""


@dataclass(frozen=True, slots=True)
class BuiltinFunction:
    """A builtin: its implementation and its compile-time type check."""

    name: str
    call: Implementation
    """The implementation. It takes the evaluation's `Budget` and then the arguments, which may have
    any type."""
    signatures: tuple[Signature, ...] = ()
    """The overloads, one of which the arguments must match."""
    type_rule: TypeRule | None = None
    """The check for a builtin whose argument types cannot be written as `signatures`."""
    displayed_type: Type | None = None
    """The function type that error messages show for the builtin itself. If it is None, the `type`
    property derives one."""
    loop: LoopRule | None = None
    """Set only for a loop, such as `filter`. A loop's `call` takes `LoopInputs` instead, and
    returns a generator."""

    def accepts_argument_count(self, count: int) -> bool:
        """Returns whether `call` accepts this many arguments.

        The static check normally rejects a wrong number. But like the Go implementation, the check
        skips some subexpressions, such as the key in `$env[key]`. A call in such a place can still
        have the wrong number of arguments.
        """
        return _accepts_argument_count(self.call, count)

    @property
    def type(self) -> Type:
        """The type of the builtin's name when it is not called. Such a name passes the static
        check, but cannot be evaluated."""
        if self.displayed_type is not None:
            return self.displayed_type
        return function_type(self.signatures[0]) if self.signatures else _VARIADIC_FUNCTION


BUILTINS: dict[str, BuiltinFunction] = {}


@cache
def _accepts_argument_count(call: Implementation, count: int) -> bool:
    try:
        # The first None stands for the budget.
        inspect.signature(call).bind(None, *[None] * count)
    except TypeError:
        return False
    return True


def signature(*parameters: Type, returns: Type) -> Signature:
    return Signature(parameters, returns)


def builtin(name: str, *signatures: Signature) -> Callable[[Implementation], Implementation]:
    """Declares a builtin with fixed signatures."""

    def declare(call: Implementation) -> Implementation:
        BUILTINS[name] = BuiltinFunction(name, call, signatures)
        return call

    return declare


def builtin_with_type_rule(
    name: str, type_rule: TypeRule
) -> Callable[[Implementation], Implementation]:
    """Declares a builtin whose argument types are checked by a function instead of signatures."""

    def declare(call: Implementation) -> Implementation:
        BUILTINS[name] = BuiltinFunction(name, call, type_rule=type_rule)
        return call

    return declare


def go_kind(type: Type) -> str:
    """Returns a type's kind as Go's reflection sees it, where durations, months and weekdays are
    integers."""
    return "integer" if type.kind in ("duration", "month", "weekday") else type.kind


def check_argument_count(count: int, types: list[Type]) -> None:
    """Raises TypeCheckError unless there are exactly `count` arguments."""
    if len(types) != count:
        raise TypeCheckError(f"invalid number of arguments (expected {count}, got {len(types)})")


def single_argument_rule(
    error_template: str, *accepted_kinds: str, returns: Type | Callable[[Type], Type]
) -> TypeRule:
    """Returns a type rule for a builtin with one argument, whose type must have one of the
    `accepted_kinds` or be unknown.

    `error_template` has `{}` in place of the rejected type. `returns` is the result type, or a
    function that derives it from the argument's type.
    """

    def type_rule(types: list[Type]) -> Type:
        check_argument_count(1, types)
        argument_type = types[0]
        if not argument_type.is_unknown and go_kind(argument_type) not in accepted_kinds:
            raise TypeCheckError(error_template.format(format_type(argument_type)))
        return returns if isinstance(returns, Type) else returns(argument_type)

    return type_rule


def format_type(type: Type) -> str:
    """Formats a type for an error message as Go does. The odd text for nil is what Go's formatting
    prints for a nil argument."""
    return "%!s(<nil>)" if type.is_nil else type.name


def array_elements(value: Value) -> list[Value]:
    """Returns the elements of any type of array as a new list. `bytes` is Go's `[]uint8`."""
    if isinstance(value, bytes):
        return [Uint8(byte) for byte in value]
    return list(value)
