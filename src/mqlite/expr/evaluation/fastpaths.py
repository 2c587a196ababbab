"""Fast paths for the most common filter operations, as in `properties["a"] == "b"`: reading a
member of a variable, and comparing a value with a string literal.

The usual executable for an operation is `Apply`, whose closure calls a general function on the
values of the operands.

The subclasses of `Apply` here build specialized closures, which skip the checks whose result is
known at compile time. In an unusual case, such as an index out of range, they fall back to the
general function.
"""

from __future__ import annotations

from mqlite.expr.access import get_member
from mqlite.expr.budget import Budget
from mqlite.expr.comparisons import equal_strings
from mqlite.expr.nodes import Member
from mqlite.expr.types import STRING_MAP, STRINGS
from mqlite.expr.values import Value

from .executables import (
    Apply,
    Constant,
    Evaluator,
    Executable,
    Variable,
    VariableValues,
    call_with_error_position,
)


def try_fast_member_access(node: Member, base: Executable, key: Executable) -> Executable | None:
    """Returns a fast executable for `variable[key]`, where the key is a constant and the variable
    is a map of strings or an array of strings. Returns None for any other access."""
    # `node.optional` means that the access is written with `?.`.
    if node.optional or not isinstance(base, Variable) or not isinstance(key, Constant):
        return None
    if node.base.type == STRING_MAP and type(key.value) is str:
        return _MapMember(get_member, node.pos, base, key)
    if node.base.type == STRINGS and type(key.value) is int and key.value >= 0:
        return _ArrayItem(get_member, node.pos, base, key)
    return None


def try_fast_literal_comparison(left: Executable, right: Executable, pos: int) -> Executable | None:
    """Returns a fast executable for `left == right`, or None unless `right` is a string literal.
    `pos` is the source offset for errors."""
    if isinstance(right, Constant) and type(right.value) is str:
        return _EqualToLiteral(equal_strings, pos, left, right)
    return None


class _MapMember(Apply):
    """Reads a literal key from a variable that is a map of strings. A missing key reads as the
    empty string."""

    def build_closure(self) -> Evaluator:
        name, key = _variable_and_key(self)

        def member(variables: VariableValues, budget: Budget) -> Value:
            return variables[name].get(key, "")

        return member


class _ArrayItem(Apply):
    """Reads a literal, non-negative index of an array variable."""

    def build_closure(self) -> Evaluator:
        name, index = _variable_and_key(self)
        pos = self.pos

        def item(variables: VariableValues, budget: Budget) -> Value:
            array = variables[name]
            if index < len(array):
                return array[index]
            # The index is out of range, so the general operation raises the error.
            return call_with_error_position(pos, get_member, budget, array, index)

        return item


def _variable_and_key(access: Apply) -> tuple[str, Value]:
    """Returns the variable's name and the constant key of `variable[key]`."""
    variable, key = access.operands
    assert isinstance(variable, Variable)
    assert isinstance(key, Constant)
    return variable.name, key.value


class _EqualToLiteral(Apply):
    """Compares a value whose static type is string with a literal."""

    def build_closure(self) -> Evaluator:
        left, right = self.operands
        assert isinstance(right, Constant)
        literal = right.value
        if isinstance(left, Variable):
            name = left.name
            return lambda variables, budget: variables[name] == literal
        if isinstance(left, _MapMember):
            name, key = _variable_and_key(left)
            return lambda variables, budget: variables[name].get(key, "") == literal
        if isinstance(left, _ArrayItem):
            name, index = _variable_and_key(left)
            return _build_item_comparison(name, index, literal, left.build_closure())
        return _build_value_comparison(left.evaluator, literal, self.pos)


def _build_item_comparison(
    name: str, index: int, literal: str, evaluate_item: Evaluator
) -> Evaluator:
    """Returns an evaluator for `name[index] == literal`. `evaluate_item` evaluates
    `name[index]`."""

    def equal(variables: VariableValues, budget: Budget) -> Value:
        try:
            return variables[name][index] == literal
        except IndexError:
            # `evaluate_item` raises the language's own error, with its source position.
            return evaluate_item(variables, budget) == literal

    return equal


def _build_value_comparison(evaluate_left: Evaluator, literal: str, pos: int) -> Evaluator:
    """Returns an evaluator for `left == literal`, where `left` is any string expression."""

    def equal(variables: VariableValues, budget: Budget) -> bool:
        value = evaluate_left(variables, budget)
        if type(value) is str:
            return value == literal
        # The value is not a string despite its static type, so `equal_strings` raises the error.
        return call_with_error_position(pos, equal_strings, budget, value, literal)

    return equal
