"""The static types of the expression language.

The type checker uses these types to find mistakes before an expression runs. The types have Go's
names. For example, `interface {}` is a value of any type, and `[]string` is an array of strings.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

TypeKind = Literal[
    "unknown", "nil", "bool", "integer", "float", "string", "time", "duration", "month", "weekday",
    "location", "array", "map", "struct", "function",
]  # fmt: skip
"""The category of a type. Go defines months, weekdays and durations as integers, but here each has
its own kind. "location" is a time zone. "unknown" means that the type is known only at run time."""


@dataclass(frozen=True, slots=True)
class Signature:
    parameters: tuple[Type, ...]
    result: Type
    result_count: int = 1
    """How many values the function returns in Go, where a function can have several results. The
    type checker refuses to call a function that has more than two."""


@dataclass(frozen=True, slots=True)
class Type:
    name: str
    """The Go name. Error messages show it, and the type rules compare types by it."""
    kind: TypeKind
    element: Type | None = None
    """The type of an array's elements or a map's values. It may be more precise than `name` says:
    the literal `[1, 2]` is named `[]interface {}`, but its elements are known to be integers."""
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
        return self.element or UNKNOWN

    @property
    def declared_element(self) -> Type:
        """The element type that `name` states. For the literal `[1, 2]`, whose name is `[]interface
        {}`, this is ANY, although `element` is INT."""
        return ANY if self.name == "[]interface {}" else self.element_or_unknown


ANY = Type("interface {}", "unknown")
"""The type of a value that is declared as "anything", such as a member of a JSON body."""
UNKNOWN = Type("unknown", "unknown")
"""The type of an expression whose type the checker could not infer. As with ANY, the value may be
anything at run time. But UNKNOWN is not a Go type, so the checker treats no type as assignable to
or from UNKNOWN."""
NIL = Type("unknown", "nil")
"""The type of `nil`. Its name is "unknown" only because Go's error messages print it so."""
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
    """Returns the type of a function. For a method that an expression names without calling it,
    `receiver` is the type that has the method, and becomes the first parameter."""
    parameter_types = (() if receiver is None else (receiver,)) + signature.parameters
    parameter_list = ", ".join(str(parameter) for parameter in parameter_types)
    return Type(f"func({parameter_list}) {signature.result}", "function", signature=signature)


class TypeCheckError(Exception):
    """A static check has failed. The exception's message is shown to the user."""


@dataclass(frozen=True, slots=True)
class Function:
    """A function that expressions can call in addition to the builtins.

    The type checker can check an argument against `signature` only if the argument's type is known.
    So `call` must expect values of any type, and raise EvaluationError for an invalid value.
    """

    signature: Signature
    call: Callable[..., Any]


@dataclass(frozen=True)
class Env:
    """The *environment*: the variables and functions that an expression may use, with their types.

    An expression can also read the whole environment as `$env`. In Go, `$env` is a struct that has
    a field for each variable.
    """

    variables: Mapping[str, Type] = field(default_factory=dict)
    functions: Mapping[str, Function] = field(default_factory=dict)
    """These take precedence over builtins of the same name."""
    disabled: Collection[str] = frozenset()
    """The names of builtins that expressions may not use."""
    type_name: str = "env"
    """The name of the type of `$env` in error messages."""
    fields: Mapping[str, str] = field(default_factory=dict)
    """Maps each Go field name of `$env` to its variable, so that `$env.GroupID` reads
    `group_id`."""

    @property
    def type(self) -> Type:
        """The type of `$env`."""
        return Type(self.type_name, "struct")
