"""The type rules of operators, member accesses and call arguments in filter expressions.

A rule takes the static types of the operands, and gives the type of the result. Most rules look
only at a type's `kind`, such as "integer" or "array".

Rules accept an operand of the kind "unknown", because values from a message's body reveal their
types only at run time. Two types have that kind: ANY is Go's `interface {}`, and UNKNOWN means that
the checker could not infer a type.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import product
from typing import NamedTuple

from .types import (
    ANY,
    BOOL,
    BYTES,
    DURATION,
    FLOAT,
    INT,
    STRING,
    TIME,
    UNKNOWN,
    Signature,
    Type,
    TypeCheckError,
    array_of,
)


def is_assignable(value: Type, target: Type) -> bool:
    """Returns whether Go can assign a value of type `value` to a variable of type `target`.

    The result is False if either type is UNKNOWN, so a rule that accepts unknown types must test
    for them itself.
    """
    if value.is_nil:
        return target is ANY or target.kind in ("array", "map", "function", "location")
    if value is UNKNOWN or target is UNKNOWN:
        return False
    return target is ANY or value.name == target.name


# -- operators ----------------------------------------------------------------------------


def unary_type(op: str, operand: Type) -> Type:
    """The type of a prefix operation; raises TypeCheckError."""
    if op in ("!", "not"):
        if operand.kind in ("bool", "unknown"):
            return BOOL
    elif operand.is_number:
        return operand
    elif operand.is_unknown:
        return UNKNOWN
    raise TypeCheckError(f"invalid operation: {op} (mismatched type {operand})")


def binary_type(op: str, left: Type, right: Type) -> Type:
    """The type of an infix operation; raises TypeCheckError."""
    result = _BINARY_OPERATOR_RULES[op](left, right)
    if result is None:
        raise TypeCheckError(f"invalid operation: {op} (mismatched types {left} and {right})")
    return result


def _are_comparable(left: Type, right: Type) -> bool:
    """Whether `==` accepts two types."""
    if left.is_unknown or right.is_unknown or left.is_nil or right.is_nil:
        return True
    if (left.is_number and right.is_number) or (left.is_array and right.is_array):
        return True
    return left.name == right.name


def conditional_type(then: Type, otherwise: Type) -> Type:
    """The type of a conditional whose branches have these types."""
    if then.is_nil or otherwise.is_nil:
        return otherwise if then.is_nil else then
    if not is_assignable(then, otherwise):
        return UNKNOWN
    if then.is_array and otherwise.is_array:
        # `[1]` and `["a"]` have the same Go type, but different inferred element types.
        first = then.element_or_unknown
        second = otherwise.element_or_unknown
        if not (is_assignable(first, second) and is_assignable(second, first)):
            return array_of(UNKNOWN)
    return then


_OperatorRule = Callable[[Type, Type], Type | None]
"""Takes the types of both operands, and returns the result type, or None if they do not fit."""


def _may_be_valid_at_run_time(left: Type, right: Type, *kinds: str) -> bool:
    """Returns whether the operands may be valid at run time: at least one is unknown, and the other
    is unknown or has one of the `kinds`."""
    if left.is_unknown:
        return right.is_unknown or right.kind in kinds
    return right.is_unknown and left.kind in kinds


def _equality_rule(left: Type, right: Type) -> Type | None:
    return BOOL if _are_comparable(left, right) else None


def _ordering_rule(left: Type, right: Type) -> Type | None:
    """The rule of `<`, `<=`, `>` and `>=`, which take two numbers, strings, times or durations."""
    other_kinds = ("string", "time", "duration")
    if left.is_number and right.is_number:
        return BOOL
    if left.kind == right.kind and left.kind in other_kinds:
        return BOOL
    if _may_be_valid_at_run_time(left, right, "integer", "float", *other_kinds):
        return BOOL
    return None


def _arithmetic_rule(result_by_kinds: Mapping[tuple[str, str], Type]) -> _OperatorRule:
    """Builds the rule of an operator that accepts two numbers, and also the pairs of a left and a
    right kind in `result_by_kinds`."""
    accepted_kinds = ("integer", "float", *(kind for pair in result_by_kinds for kind in pair))

    def rule(left: Type, right: Type) -> Type | None:
        if left.is_number and right.is_number:
            return FLOAT if "float" in (left.kind, right.kind) else INT
        if (left.kind, right.kind) in result_by_kinds:
            return result_by_kinds[left.kind, right.kind]
        if _may_be_valid_at_run_time(left, right, *accepted_kinds):
            return UNKNOWN
        return None

    return rule


def _matches_rule(left: Type, right: Type) -> Type | None:
    """The rule of `matches`, which takes two strings, or bytes and a string pattern."""
    if left == BYTES and right.kind == "string":
        return BOOL
    return _rule_for_kinds("string", result_type=BOOL)(left, right)


def _coalesce_rule(left: Type, right: Type) -> Type | None:
    """The rule of `??`, which gives its right operand if the left one is nil."""
    if left.is_nil or right.is_nil:
        return right if left.is_nil else left
    return left if is_assignable(right, left) else UNKNOWN


def _in_rule(left: Type, right: Type) -> Type | None:
    """The rule of `in`, which looks for a struct's field, a map's key or an array's element. A time
    is a struct in Go."""
    if right.kind in ("struct", "time") and left.kind in ("string", "unknown"):
        return BOOL
    if right.kind == "map" and right.key is not None:
        if not left.is_unknown and not is_assignable(left, right.key):
            raise TypeCheckError(f"cannot use {left} as type {right.key} in map key")
        return BOOL
    if right.is_array:
        if not _are_comparable(left, right.element_or_unknown):
            raise TypeCheckError(f"cannot use {left} as type {right.element_or_unknown} in array")
        return BOOL
    if right.is_unknown or (left.is_unknown and right.kind == "string"):
        return BOOL
    return None


def _rule_for_kinds(*kinds: str, result_type: Type) -> _OperatorRule:
    """Builds the rule of an operator whose operands must both have one of these kinds."""

    def rule(left: Type, right: Type) -> Type | None:
        both_fit = all(side.is_unknown or side.kind in kinds for side in (left, right))
        return result_type if both_fit else None

    return rule


_SUM_TYPES = {
    ("string", "string"): STRING,
    ("time", "duration"): TIME,
    ("duration", "time"): TIME,
    ("duration", "duration"): DURATION,
}
_DIFFERENCE_TYPES = {
    ("time", "time"): DURATION,
    ("time", "duration"): TIME,
    ("duration", "duration"): DURATION,
}
_FACTOR_KINDS = ("integer", "float", "duration")
"""The kinds that `*` accepts. The product is a duration unless both factors are numbers, a case
that `_arithmetic_rule` handles first."""

_BINARY_OPERATOR_RULES: dict[str, _OperatorRule] = {
    **dict.fromkeys(["==", "!="], _equality_rule),
    **dict.fromkeys(["and", "&&", "or", "||"], _rule_for_kinds("bool", result_type=BOOL)),
    **dict.fromkeys(["<", "<=", ">", ">="], _ordering_rule),
    **dict.fromkeys(
        ["contains", "startsWith", "endsWith"], _rule_for_kinds("string", result_type=BOOL)
    ),
    **dict.fromkeys(["**", "^", "/"], _rule_for_kinds("integer", "float", result_type=FLOAT)),
    "+": _arithmetic_rule(_SUM_TYPES),
    "-": _arithmetic_rule(_DIFFERENCE_TYPES),
    "*": _arithmetic_rule(dict.fromkeys(product(_FACTOR_KINDS, _FACTOR_KINDS), DURATION)),
    "%": _rule_for_kinds("integer", result_type=INT),
    "..": _rule_for_kinds("integer", result_type=array_of(INT)),
    "in": _in_rule,
    "matches": _matches_rule,
    "??": _coalesce_rule,
}


# -- members ------------------------------------------------------------------------------


class KeyTypeError(Exception):
    """The static check of `base[key]` or `get(base, key)` has failed because of `key`, so the error
    is reported at the position of `key` in the expression."""


def member_type(base: Type, key: Type, literal_key: object, *, is_method: bool) -> Type:
    """The type of `base[key]`. Raises TypeCheckError or KeyTypeError.

    `literal_key` is the key's value if it is a literal. It and `is_method` affect only the error
    message.
    """
    if base.is_unknown:
        return UNKNOWN
    if base.kind == "map" and base.key is not None:
        return _map_value_type(base, base.key, key)
    if base.is_array:
        if key.kind not in ("integer", "unknown"):
            raise KeyTypeError(f"array elements can only be selected using an integer (got {key})")
        return base.element_or_unknown
    if isinstance(literal_key, str):
        shown = "nil" if base.is_nil else base
        member_kind = "method" if is_method else "field"
        raise TypeCheckError(f"type {shown} has no {member_kind} {literal_key}")
    raise TypeCheckError(f"type {base}[{key}] is undefined")


def get_builtin_type(base: Type, key: Type) -> Type:
    """The type of a call of the builtin `get(base, key)`. Raises TypeCheckError or KeyTypeError."""
    if base.is_unknown:
        return UNKNOWN
    if base.kind == "map" and base.key is not None:
        return _map_value_type(base, base.key, key)
    if not base.is_array:
        raise TypeCheckError(f"type {base} does not support indexing")
    if key.kind not in ("integer", "unknown"):
        raise KeyTypeError(f"non-integer slice index {key}")
    return base.element_or_unknown


def _map_value_type(base: Type, map_key_type: Type, key: Type) -> Type:
    if not key.is_unknown and not is_assignable(key, map_key_type):
        raise KeyTypeError(f"cannot use {key} to get an element from {base}")
    return base.element_or_unknown


# -- arguments ----------------------------------------------------------------------------


class ArgumentMismatch(NamedTuple):
    """A mismatch between a call and a signature."""

    message: str
    argument_index: int | None = None
    """The index of the wrong argument, or None if the number of arguments is wrong."""


def find_argument_count_mismatch(
    name: str, signature: Signature, count: int
) -> ArgumentMismatch | None:
    """Returns the mismatch if the number of arguments is wrong, otherwise None."""
    wanted = len(signature.parameters)
    if count == wanted:
        return None
    return ArgumentMismatch(
        f"{'too many' if count > wanted else 'not enough'} arguments to call {name}"
    )


def find_argument_type_mismatch(
    name: str, wanted: Type, argument_type: Type, index: int
) -> ArgumentMismatch | None:
    """Returns the mismatch if an argument has the wrong type, otherwise None."""
    if _parameter_accepts(wanted, argument_type):
        return None
    # The Go implementation ends this message with a space, except for nil.
    end = "" if argument_type.is_nil else " "
    shown = "nil" if argument_type.is_nil else argument_type
    return ArgumentMismatch(
        f"cannot use {shown} as argument (type {wanted}) to call {name}{end}", index
    )


def _parameter_accepts(wanted: Type, argument_type: Type) -> bool:
    if argument_type.is_nil:
        return wanted is ANY
    if wanted.is_number and argument_type.kind == "integer":
        return True
    return argument_type.is_unknown or is_assignable(argument_type, wanted)
