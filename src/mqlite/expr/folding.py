"""Constant folding: evaluates operations on literals at compile time, so that `1 + 2` becomes `3`.

The optimiser applies `fold_constants` to every node until nothing changes. Folding calls the same
operator functions as an evaluation does. They require a `Budget` to charge their cost to, so each
call gets a throwaway one.
"""

from __future__ import annotations

from .arithmetic import add, divide, modulo, multiply, negate, power, subtract
from .budget import Budget
from .comparisons import equal
from .errors import ExprTypeError
from .nodes import (
    Array,
    Binary,
    Builtin,
    FoldedConstant,
    Literal,
    LoopBody,
    Node,
    Unary,
    is_literal,
)
from .types import BOOL

_ARITHMETIC = {"+": add, "-": subtract, "*": multiply, "/": divide, "**": power, "^": power}
_NUMBER_TYPES = (int, float)
_EQUALITY_TYPES = (int, str, bool)


def fold_constants(source: str, node: Node) -> Node | None:
    """Returns a simpler node with the same result, or None if the node cannot be folded.

    Raises ExprTypeError for an integer modulo by zero.
    """
    match node:
        case Unary("!" | "not", Literal(value)) if type(value) is bool:
            return Literal(not value)
        case Unary("+" | "-" as op, Literal(value)) if type(value) in _NUMBER_TYPES:
            return Literal(value if op == "+" else negate(Budget(), value))
        case Binary("and" | "&&", left, right):
            return _fold_and_or(left, right, neutral=True)
        case Binary("or" | "||", left, right):
            return _fold_and_or(left, right, neutral=False)
        case Binary("==", FoldedConstant(a), FoldedConstant(b)):
            # Both sides are arrays of literals, which the `Array` case below has folded.
            return Literal(equal(Budget(), a, b))
        case Binary("==", Literal(a), Literal(b)) if (
            type(a) is type(b) and type(a) in _EQUALITY_TYPES
        ):
            return Literal(a == b)
        case Binary("+", Literal(a), Literal(b)) if type(a) is str and type(b) is str:
            return Literal(add(Budget(), a, b))
        case Binary("%", Literal(a), Literal(b)) if type(a) is int and type(b) is int:
            if b == 0:
                raise ExprTypeError("integer divide by zero", source, node.pos)
            return Literal(modulo(Budget(), a, b))
        case Binary(op, Literal(a), Literal(b)) if (
            op in _ARITHMETIC and type(a) in _NUMBER_TYPES and type(b) in _NUMBER_TYPES
        ):
            return Literal(_ARITHMETIC[op](Budget(), a, b))
        case Array([_, *_] as items):
            # A non-empty array of literals becomes one constant.
            values = [item.value for item in items if is_literal(item, int, float, str, bool)]
            return FoldedConstant(values) if len(values) == len(items) else None
        case Builtin("filter", [Builtin("filter", [collection, LoopBody(p)]), LoopBody(q)]):
            # `filter(filter(xs, p), q)` becomes `filter(xs, p && q)`.
            both = Binary("&&", p, q, pos=node.pos, type=BOOL)
            return Builtin("filter", [collection, LoopBody(both, pos=node.pos, type=BOOL)])
    return None


def _fold_and_or(left: Node, right: Node, *, neutral: bool) -> Node | None:
    """Folds `and` or `or` if one operand is a boolean literal.

    `neutral` is the value that leaves the other operand as the result: True for `and`, False for
    `or`. The opposite value decides the result, and the other operand is dropped.
    """
    for operand, other in ((left, right), (right, left)):
        if is_literal(operand, bool) and operand.value is neutral:
            return other
    if is_literal(left, bool) or is_literal(right, bool):
        return Literal(not neutral)
    return None
