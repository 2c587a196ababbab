"""Static types of filter expressions, and the type rules for operators, members and arguments.

The rules compare types by their Go names, which error messages also show. Arrays and maps record
their element type separately, and it may be more precise than the name: an array literal of
integers is named `[]interface {}`, but its elements are known to be integers.

Operators, member accesses and calls accept a value of unknown type, because values from a message's
body reveal their types only at run time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Literal, NamedTuple

TypeKind = Literal[
    "unknown", "nil", "bool", "integer", "float", "string", "time", "duration", "month", "weekday",
    "location", "array", "map", "struct", "function",
]  # fmt: skip
"""The kind "integer" covers Go's plain integers, but not months, weekdays or durations."""


@dataclass(frozen=True, slots=True)
class Signature:
    """A function's parameter types and result type."""

    parameters: tuple[Type, ...]
    result: Type
    result_count: int = 1
    """How many values the Go function returns. The checker refuses a call if there are more than
    two."""


@dataclass(frozen=True, slots=True)
class Type:
    """A static type."""

    name: str
    kind: TypeKind
    element: Type | None = None
    """The type of an array's elements or a map's values."""
    key: Type | None = None
    """The type of a map's keys."""
    signature: Signature | None = None
    """A function's signature; None if the function checks its arguments itself."""

    def __str__(self) -> str:
        return self.name

    @property
    def is_unknown(self) -> bool:
        """Whether the value may have any type at run time."""
        return self.kind == "unknown"

    @property
    def is_nil(self) -> bool:
        return self.kind == "nil"

    @property
    def is_number(self) -> bool:
        return self.kind in ("integer", "float")

    @property
    def is_array(self) -> bool:
        return self.kind == "array"

    @property
    def element_or_unknown(self) -> Type:
        """The element type, or UNKNOWN if there is none."""
        return self.element or UNKNOWN

    @property
    def declared_element(self) -> Type:
        """The element type according to the Go type alone, ignoring what was inferred from a
        literal."""
        return ANY if self.name == "[]interface {}" else self.element_or_unknown


UNKNOWN = Type("unknown", "unknown")
"""No type information at all. Unlike ANY, this is not Go's `interface {}`."""
ANY = Type("interface {}", "unknown")
# Error messages show the type of nil as "unknown", as Go's do.
NIL = Type("unknown", "nil")
BOOL = Type("bool", "bool")
INT = Type("int", "integer")
INT64 = Type("int64", "integer")
UINT8 = Type("uint8", "integer")
FLOAT = Type("float64", "float")
STRING = Type("string", "string")
TIME = Type("time.Time", "time")
DURATION = Type("time.Duration", "duration")
MONTH = Type("time.Month", "month")
WEEKDAY = Type("time.Weekday", "weekday")
TIME_ZONE = Type("*time.Location", "location")

ARRAY = Type("[]interface {}", "array", element=ANY)
STRINGS = Type("[]string", "array", element=STRING)
BYTES = Type("[]uint8", "array", element=UINT8)
MAP = Type("map[string]interface {}", "map", element=ANY, key=STRING)
STRING_MAP = Type("map[string]string", "map", element=STRING, key=STRING)
GROUP_BY_MAP = Type("map[interface {}][]interface {}", "map", element=ARRAY, key=ANY)
"""The result type of `groupBy`."""
PAIRS_MAP = Type("map[interface {}]interface {}", "map", element=ANY, key=ANY)
"""The result type of `fromPairs`."""


def array_of(element: Type) -> Type:
    """Returns the type of an array with known elements, such as a literal or the result of
    `map`."""
    return Type(ARRAY.name, "array", element=element)


def function_type(signature: Signature, receiver: Type | None = None) -> Type:
    """The type of a function, or of a method named without a call."""
    parameter_types = (() if receiver is None else (receiver,)) + signature.parameters
    shown = ", ".join(str(parameter) for parameter in parameter_types)
    return Type(f"func({shown}) {signature.result}", "function", signature=signature)


def is_assignable(value: Type, target: Type) -> bool:
    """Returns whether Go can assign a value of type `value` to a variable of type `target`.

    The answer is False if either type is UNKNOWN, so a rule that accepts unknown types must test
    for them itself.
    """
    if value.is_nil:
        return target is ANY or target.kind in ("array", "map", "function", "location")
    if value is UNKNOWN or target is UNKNOWN:
        return False
    return target is ANY or value.name == target.name


# -- rules --------------------------------------------------------------------------------


class TypeCheckError(Exception):
    """A static check has failed. The exception's message is shown to the user."""


# -- operators ----------------------------------------------------------------------------


def unary_type(op: str, operand: Type) -> Type:
    """The type of a prefix operation; raises CheckFailed."""
    if op in ("!", "not"):
        if operand.kind in ("bool", "unknown"):
            return BOOL
    elif operand.is_number:
        return operand
    elif operand.is_unknown:
        return UNKNOWN
    raise TypeCheckError(f"invalid operation: {op} (mismatched type {operand})")


def binary_type(op: str, left: Type, right: Type) -> Type:
    """The type of an infix operation; raises CheckFailed."""
    result = _OPERATORS[op](left, right)
    if result is None:
        raise TypeCheckError(f"invalid operation: {op} (mismatched types {left} and {right})")
    return result


def _comparable(left: Type, right: Type) -> bool:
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
        # Two array types with the same name may still differ in their element types.
        then_fits_otherwise = is_assignable(then.element_or_unknown, otherwise.element_or_unknown)
        if not (
            then_fits_otherwise
            and is_assignable(otherwise.element_or_unknown, then.element_or_unknown)
        ):
            return array_of(UNKNOWN)
    return then


def _may_be_valid(left: Type, right: Type, *kinds: str) -> bool:
    """Returns whether the operands may be valid at run time: at least one is unknown, and the other
    is unknown or has one of the `kinds`."""
    if left.is_unknown:
        return right.is_unknown or right.kind in kinds
    return right.is_unknown and left.kind in kinds


def _equality_rule(left: Type, right: Type) -> Type | None:
    return BOOL if _comparable(left, right) else None


def _rule_for_kind_pairs(
    pairs: Mapping[tuple[str, str], Type], result_type: Type | None = None
) -> _OperatorRule:
    """Builds the rule of an operator that accepts two numbers, or one of these pairs of kinds.

    `pairs` maps the kinds of the left and right operand to the result type. It is not consulted
    for two numbers: they give FLOAT if either is a float, and otherwise INT. An unknown operand
    gives UNKNOWN. If `result_type` is set, it is the result in these two cases instead.
    """
    kinds = ("integer", "float", *(kind for pair in pairs for kind in pair))

    def rule(left: Type, right: Type) -> Type | None:
        if left.is_number and right.is_number:
            return result_type or (FLOAT if "float" in (left.kind, right.kind) else INT)
        pair_result = pairs.get((left.kind, right.kind))
        return pair_result or (
            (result_type or UNKNOWN) if _may_be_valid(left, right, *kinds) else None
        )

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
        if not _comparable(left, right.element_or_unknown):
            raise TypeCheckError(f"cannot use {left} as type {right.element_or_unknown} in array")
        return BOOL
    if right.is_unknown or (left.is_unknown and right.kind == "string"):
        return BOOL
    return None


def _rule_for_kinds(*kinds: str, result_type: Type) -> _OperatorRule:
    """Builds the rule of an operator whose operands must both have one of these kinds."""

    def rule(left: Type, right: Type) -> Type | None:
        return (
            result_type
            if all(side.is_unknown or side.kind in kinds for side in (left, right))
            else None
        )

    return rule


_OperatorRule = Callable[[Type, Type], Type | None]
"""Takes the types of both operands, and returns the result type, or None if they do not fit."""

_ordering_rule = _rule_for_kind_pairs(
    {(kind, kind): BOOL for kind in ("string", "time", "duration")}, result_type=BOOL
)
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
that `_rule_for_kind_pairs` handles first."""

_OPERATORS: dict[str, _OperatorRule] = {
    **dict.fromkeys(["==", "!="], _equality_rule),
    **dict.fromkeys(["and", "&&", "or", "||"], _rule_for_kinds("bool", result_type=BOOL)),
    **dict.fromkeys(["<", "<=", ">", ">="], _ordering_rule),
    **dict.fromkeys(
        ["contains", "startsWith", "endsWith"], _rule_for_kinds("string", result_type=BOOL)
    ),
    **dict.fromkeys(["**", "^", "/"], _rule_for_kinds("integer", "float", result_type=FLOAT)),
    "+": _rule_for_kind_pairs(_SUM_TYPES),
    "-": _rule_for_kind_pairs(_DIFFERENCE_TYPES),
    "*": _rule_for_kind_pairs(dict.fromkeys(product(_FACTOR_KINDS, _FACTOR_KINDS), DURATION)),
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


def member_type(base: Type, key: Type, name: object, *, method: bool) -> Type:
    """The type of base[key], where `name` is the key if it is a literal string. `method` only
    selects whether an error message says "method" or "field".

    Raises CheckFailed or KeyRefused.
    """
    if base.is_unknown:
        return UNKNOWN
    if base.kind == "map" and base.key is not None:
        return _map_value_type(base, base.key, key)
    if base.is_array:
        if key.kind not in ("integer", "unknown"):
            raise KeyTypeError(f"array elements can only be selected using an integer (got {key})")
        return base.element_or_unknown
    if isinstance(name, str):
        shown = "nil" if base.is_nil else base
        raise TypeCheckError(f"type {shown} has no {'method' if method else 'field'} {name}")
    raise TypeCheckError(f"type {base}[{key}] is undefined")


def get_builtin_type(base: Type, key: Type) -> Type:
    """The type of get(base, key); raises CheckFailed or KeyRefused."""
    if base.is_unknown:
        return UNKNOWN
    if base.kind == "map" and base.key is not None:
        return _map_value_type(base, base.key, key)
    if not base.is_array:
        raise TypeCheckError(f"type {base} does not support indexing")
    if key.kind not in ("integer", "unknown"):
        raise KeyTypeError(f"non-integer slice index {key}")
    return base.element_or_unknown


def _map_value_type(base: Type, wanted: Type, key: Type) -> Type:
    if not key.is_unknown and not is_assignable(key, wanted):
        raise KeyTypeError(f"cannot use {key} to get an element from {base}")
    return base.element_or_unknown


# -- arguments ----------------------------------------------------------------------------


class ArgumentMismatch(NamedTuple):
    """A mismatch between a call and a signature. `argument_index` is the index of the wrong argument, or
    None if the number of arguments is wrong."""

    message: str
    argument_index: int | None = None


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
    if _accepts(wanted, argument_type):
        return None
    # The Go implementation ends this message with a space, except for nil.
    shown, end = ("nil", "") if argument_type.is_nil else (argument_type, " ")
    return ArgumentMismatch(
        f"cannot use {shown} as argument (type {wanted}) to call {name}{end}", index
    )


def _accepts(wanted: Type, argument_type: Type) -> bool:
    if argument_type.is_nil:
        return wanted is ANY
    if wanted.is_number and argument_type.kind == "integer":
        return True
    return argument_type.is_unknown or is_assignable(argument_type, wanted)


@dataclass(frozen=True, slots=True)
class Function:
    """A function that the environment provides.

    Calls are checked against the signature only where argument types are known. So `call` must
    handle any value, and raises EvaluationError to reject one.
    """

    signature: Signature
    call: Callable[..., Any]


@dataclass(frozen=True)
class Env:
    """The statically typed names against which an expression is compiled.

    `functions` take precedence over builtins of the same name, and `disabled` builtins are
    undefined.

    An expression can read the whole environment as `$env`, which in Go is a struct. `type_name` is
    that struct's name in error messages. `fields` maps each Go field name to its variable, so that
    `$env.GroupID` reads `group_id`.
    """

    variables: Mapping[str, Type] = field(default_factory=dict)
    functions: Mapping[str, Function] = field(default_factory=dict)
    disabled: Collection[str] = frozenset()
    type_name: str = "env"
    fields: Mapping[str, str] = field(default_factory=dict)

    @property
    def type(self) -> Type:
        """The type of `$env`."""
        return Type(self.type_name, "struct")
