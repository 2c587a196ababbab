"""The nodes of an expression's syntax tree, and helpers for walking and comparing trees.

The parser builds the tree, the checker sets each node's type, and the optimiser rewrites it. The
fields that hold subtrees are declared in source order.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from typing import Any, Generic, TypeGuard, TypeVar

from .trampoline import Walk
from .types import UNKNOWN, Type

T = TypeVar("T")


@dataclass(slots=True, eq=False)
class Node:
    pos: int = field(default=0, kw_only=True, repr=False, compare=False)
    """The offset in the source at which errors are reported."""
    type: Type = field(default=UNKNOWN, kw_only=True, repr=False, compare=False)
    """The static type, which the checker sets."""


NodeT = TypeVar("NodeT", bound=Node)


@dataclass(slots=True, eq=False)
class Literal(Node):
    """A constant: nil, a boolean, an integer, a float, a string or bytes. It is either written in
    the source or computed by constant folding."""

    value: bool | int | float | str | bytes | None


@dataclass(slots=True, eq=False)
class FoldedConstant(Node):
    """A constant that the optimiser created: an array of literals, or the set on the right of
    `in`."""

    value: Any


@dataclass(slots=True, eq=False)
class Name(Node):
    """An identifier: a variable, a `let` name or a function. A call of a builtin has no `Name`; it
    is a `Builtin` node."""

    name: str


@dataclass(slots=True, eq=False)
class LoopVariable(Node):
    """A variable of a loop such as `filter`."""

    name: str
    """Empty for the current element `#`, "index" for `#index`, and "acc" for `#acc`, the
    accumulator of `reduce`."""


@dataclass(slots=True, eq=False)
class Unary(Node):
    """A prefix operator. Also represents the `not` in `not in`, `not matches` and similar
    operators."""

    op: str
    operand: Node


@dataclass(slots=True, eq=False)
class Binary(Node):
    op: str
    left: Node
    right: Node


@dataclass(slots=True, eq=False)
class StoredOperand(Node):
    """An operand that is evaluated once and stored for a second use: the `b` of `a < b < c`."""

    node: Node


@dataclass(slots=True, eq=False)
class ReusedOperand(Node):
    """The second use of a stored operand."""

    source: StoredOperand = field(repr=False, compare=False)
    """The first use. It is elsewhere in the tree, and is not a child of this node."""


@dataclass(slots=True, eq=False)
class Conditional(Node):
    """`c ? a : b`, `if c { a } else { b }`, or, with no `then`, `c ?: b`."""

    condition: Node
    then: Node | None
    otherwise: Node


@dataclass(slots=True, eq=False)
class Member(Node):
    """`base.key` or `base[key]`."""

    base: Node
    key: Node
    optional: bool = False
    """Whether the access is written with `?.`."""
    is_method_callee: bool = False
    """Whether the member is called, as in `base.key()`."""


@dataclass(slots=True, eq=False)
class Chain(Node):
    """Encloses an optional chain. If a `?.` inside it encounters nil, the whole chain evaluates to
    nil."""

    node: Node


@dataclass(slots=True, eq=False)
class Slice(Node):
    """`base[start:stop]`."""

    base: Node
    start: Node | None
    stop: Node | None


@dataclass(slots=True, eq=False)
class Call(Node):
    """A call of anything but a builtin."""

    callee: Node
    arguments: list[Node]


@dataclass(slots=True, eq=False)
class Builtin(Node):
    name: str
    arguments: list[Node]

    # Only the optimiser sets the following fields.
    merged_map_body: Node | None = None
    """The body of a `map` that has been merged into this loop: the `e` of `map(filter(xs, p), e)`.
    It is evaluated for each matching element."""
    stop_at_count: int | None = field(default=None, compare=False)
    """The number of matches at which `count` may stop early: 3 in `count(xs, p) > 2`."""
    fails_if_not_found: bool = field(default=False, compare=False)
    """Whether it is an error if `find` or `findLast` finds nothing. Set when the call replaces
    `filter(...)[0]` or `filter(...)[-1]`."""


@dataclass(slots=True, eq=False)
class LoopBody(Node):
    """The argument that a loop builtin evaluates for each element."""

    body: Node


@dataclass(slots=True, eq=False)
class Array(Node):
    """`[a, b]`."""

    items: list[Node]


@dataclass(slots=True, eq=False)
class MapEntry(Node):
    """`k: v` inside a map."""

    key: Node
    value: Node


@dataclass(slots=True, eq=False)
class Map(Node):
    """`{k: v}`."""

    entries: list[MapEntry]


@dataclass(slots=True, eq=False)
class Let(Node):
    """`let name = value; body`."""

    name: str
    value: Node
    body: Node


@dataclass(slots=True, eq=False)
class Sequence(Node):
    """`a; b; c`."""

    items: list[Node]


_VISITOR_METHOD_NAMES: dict[type[Node], str] = {
    Literal: "visit_literal",
    FoldedConstant: "visit_folded_constant",
    Name: "visit_name",
    LoopVariable: "visit_loop_variable",
    Unary: "visit_unary",
    Binary: "visit_binary",
    StoredOperand: "visit_stored_operand",
    ReusedOperand: "visit_reused_operand",
    Conditional: "visit_conditional",
    Member: "visit_member",
    Chain: "visit_chain",
    Slice: "visit_slice",
    Call: "visit_call",
    Builtin: "visit_builtin",
    LoopBody: "visit_loop_body",
    Array: "visit_array",
    MapEntry: "visit_map_entry",
    Map: "visit_map",
    Let: "visit_let",
    Sequence: "visit_sequence",
}


class Visitor(Generic[T]):
    """The base class of tree walkers. `visit` calls the subclass's method for the node's class,
    which returns a `Walk`.
    """

    def visit(self, node: Node) -> Walk[T]:
        walk: Walk[T] = getattr(self, _VISITOR_METHOD_NAMES[type(node)])(node)
        return walk

    def visit_all(self, nodes: list[Node]) -> Walk[list[T]]:
        results: list[T] = []
        for node in nodes:
            results.append((yield self.visit(node)))
        return results


_SUBTREE_ANNOTATIONS = frozenset(["Node", "Node | None", "list[Node]", "list[MapEntry]"])


SUBTREE_FIELD_NAMES = {
    node_class: [field.name for field in fields(node_class) if field.type in _SUBTREE_ANNOTATIONS]
    for node_class in Node.__subclasses__()
}
"""For each node class, the names of the fields that hold subtrees, derived from their
annotations."""


def children(node: Node) -> Iterator[Node]:
    """Yields the direct children of a node, in the order of its fields."""
    for name in SUBTREE_FIELD_NAMES[type(node)]:
        subtree = getattr(node, name)
        if isinstance(subtree, list):
            yield from subtree
        elif subtree is not None:
            yield subtree


def descendants(tree: Node) -> Iterator[Node]:
    """Yields the node and all its descendants, in no particular order."""
    pending = [tree]
    while pending:
        node = pending.pop()
        yield node
        pending += children(node)


def is_literal(node: Node, *kinds: type) -> TypeGuard[Literal]:
    """Whether a node is a literal whose value is of exactly one of these Python types."""
    return isinstance(node, Literal) and type(node.value) in kinds


def are_structurally_equal(a: Node, b: Node) -> bool:
    """Returns whether two trees are equal in all fields that are not marked `compare=False`. So
    source positions and types do not count."""
    pending: list[tuple[Any, Any]] = [(a, b)]
    while pending:
        one, other = pending.pop()
        # Skip `Chain` nodes. `a?.b?.c` and `a?.b?.["c"]` must count as equal, and their trees
        # differ only in the number of `Chain` nodes.
        if isinstance(one, Chain):
            one = one.node
        if isinstance(other, Chain):
            other = other.node
        if type(one) is not type(other):
            return False
        if isinstance(one, Node):
            names = [field.name for field in fields(one) if field.compare]
            pending += [(getattr(one, name), getattr(other, name)) for name in names]
        elif isinstance(one, list):
            if len(one) != len(other):
                return False
            pending += zip(one, other, strict=True)
        elif repr(one) != repr(other):  # with repr, NaN equals itself and -0.0 differs from 0.0
            return False
    return True


def copy_position_and_type(old: Node, new: NodeT) -> NodeT:
    """Gives `new` the source position and type of the node that it replaces, and returns it."""
    new.pos = old.pos
    new.type = old.type
    return new
