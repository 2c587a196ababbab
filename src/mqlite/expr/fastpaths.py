"""Fast paths for the most common filter operations: reading a variable's member, and comparing a
value with a string literal.

A *form* is the executable version of a syntax node (see `forms`). `Apply(function, pos, *parts)` is
the general form: it calls the function with the values of the forms in `parts`, and reports errors
at the source offset `pos`. The subclasses here override `build_closure`, which builds the evaluating
function. Their closures skip only those checks whose result is known at compile time. In an unusual
case, such as an index out of range, they fall back to the general operation.
"""

from __future__ import annotations

from .access import get_member
from .budget import Budget
from .forms import Apply, Constant, Evaluator, Form, Values, Variable, call_with_error_position
from .nodes import Member
from .operations import equal_strings
from .types import STRING_MAP, STRINGS
from .values import Value


def try_fast_member_access(node: Member, base: Form, key: Form) -> Form | None:
    """Returns a fast form for `variable[key]`, where the key is a constant and the variable is a
    map of strings or an array of strings. Returns None for any other access."""
    if node.optional or not isinstance(base, Variable) or not isinstance(key, Constant):
        return None
    if node.base.type == STRING_MAP and type(key.value) is str:
        return _MapMember(get_member, node.pos, base, key)
    if node.base.type == STRINGS and type(key.value) is int and key.value >= 0:
        return _ArrayItem(get_member, node.pos, base, key)
    return None


def try_fast_literal_comparison(left: Form, right: Form, pos: int) -> Form | None:
    """Returns a fast form for a comparison with a string literal; None if `right` is not one."""
    if isinstance(right, Constant) and type(right.value) is str:
        return _EqualToLiteral(equal_strings, pos, left, right)
    return None


class _MapMember(Apply):
    """Reads a literal key from a variable that is a map of strings. A missing key reads as the
    empty string."""

    def build_closure(self) -> Evaluator:
        name, key = _variable_and_key(self)

        def member(values: Values, budget: Budget) -> Value:
            return values[name].get(key, "")

        return member


class _ArrayItem(Apply):
    """Reads a literal, non-negative index of an array variable."""

    def build_closure(self) -> Evaluator:
        name, index = _variable_and_key(self)
        pos = self.pos

        def item(values: Values, budget: Budget) -> Value:
            array = values[name]
            if index < len(array):
                return array[index]
            # The index is out of range, so the general operation raises the error.
            return call_with_error_position(pos, get_member, budget, array, index)

        return item


def _variable_and_key(form: Apply) -> tuple[str, Value]:
    variable, key = form.parts
    assert isinstance(variable, Variable)
    assert isinstance(key, Constant)
    return variable.name, key.value


class _EqualToLiteral(Apply):
    """Compares a value whose static type is string with a literal."""

    def build_closure(self) -> Evaluator:
        left, right = self.parts
        assert isinstance(right, Constant)
        literal = right.value
        if isinstance(left, Variable):
            variable = left.name
            return lambda values, budget: values[variable] == literal
        if isinstance(left, _MapMember):
            name, key = _variable_and_key(left)
            return lambda values, budget: values[name].get(key, "") == literal
        if isinstance(left, _ArrayItem):
            return _item_equals(*_variable_and_key(left), literal, left.build_closure())
        return _value_equals(left.evaluator, literal, self.pos)


def _item_equals(name: str, index: int, literal: str, evaluate_item: Evaluator) -> Evaluator:
    """Returns an evaluator for `name[index] == literal`. `evaluate_item` evaluates
    `name[index]`."""

    def equal(values: Values, budget: Budget) -> Value:
        try:
            return values[name][index] == literal
        except IndexError:
            # `evaluate_item` raises the language's own error, with its source position.
            return evaluate_item(values, budget) == literal

    return equal


def _value_equals(value_of: Evaluator, literal: str, pos: int) -> Evaluator:
    def equal(values: Values, budget: Budget) -> bool:
        value = value_of(values, budget)
        if type(value) is str:
            return value == literal
        # The value is not a string despite its static type, so `equal_strings` raises the error.
        return call_with_error_position(pos, equal_strings, budget, value, literal)

    return equal
