"""Optimises a syntax tree in the same way as expr-lang's Go implementation.

The rewrites matter for compatibility, because they can change a result. For example, a
subexpression that is optimised away cannot fail, and a value that is never built does not count
against the memory budget. This module makes those of Go's rewrites that have such effects.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from . import nodes, trampoline
from .folding import fold_constants
from .nodes import (
    Array,
    Binary,
    Builtin,
    Literal,
    LoopBody,
    LoopVariable,
    Node,
    copy_position_and_type,
    is_literal,
)
from .trampoline import Walk
from .types import BOOL, INT
from .values import wrap_to_int64

_Rewrite = Callable[[Node], Node | None]
"""Returns the replacement for a node, or None to keep it. A rewrite may also change it in place."""


def optimise(tree: Node, source: str) -> Node:
    """Returns the optimised tree. The given tree is modified and must not be used again.

    Raises ExprTypeError if constant folding finds an integer modulo by zero.
    """
    tree, _ = _rewrite_tree(tree, _in_list_becomes_set)
    changed = True
    while changed:
        tree, changed = _rewrite_tree(tree, partial(fold_constants, source))
    for rewrite in _REWRITES_AFTER_FOLDING:
        tree, _ = _rewrite_tree(tree, rewrite)
    return tree


def _rewrite_tree(tree: Node, rewrite: _Rewrite) -> tuple[Node, bool]:
    """Applies a rewrite to every node, bottom-up. Returns the new tree and whether any node was
    replaced."""
    changed = False
    subtree_fields = nodes.SUBTREE_FIELD_NAMES

    def bottom_up(node: Node) -> Walk[Node]:
        """Each `yield` is a recursive call, which `trampoline` runs. Leaves, which have no subtree
        fields, are skipped because no rewrite applies to them."""
        nonlocal changed
        for name in subtree_fields[type(node)]:
            subtree = getattr(node, name)
            if isinstance(subtree, list):
                for index, child in enumerate(subtree):
                    if subtree_fields[type(child)]:
                        subtree[index] = yield bottom_up(child)
            elif subtree is not None and subtree_fields[type(subtree)]:
                setattr(node, name, (yield bottom_up(subtree)))
        replacement = rewrite(node)
        changed = changed or replacement is not None
        return node if replacement is None else copy_position_and_type(node, replacement)

    return trampoline.run(bottom_up(tree)), changed


# -- `in` ---------------------------------------------------------------------------------


def _in_list_becomes_set(node: Node) -> None:
    """Turns the list in `x in [...]` into a set, in place. This applies to a list of string
    literals, and to a list of integer literals if `x` is known to be an integer.

    The set behaves differently if `x` turns out not to be a string: a set of strings looks up nil
    as "", and raises an error for any other value. The list would just give false.
    """
    match node:
        case Binary("in", needle, Array([_, *_] as items)):
            item_types = (str, int) if needle.type == INT else (str,)
            if any(all(is_literal(item, item_type) for item in items) for item_type in item_types):
                values = frozenset(item.value for item in items if isinstance(item, Literal))
                node.right = copy_position_and_type(node.right, nodes.FoldedConstant(values))


def _in_range_becomes_comparison(node: Node) -> Node | None:
    """Rewrites `x in 1..9` to `x >= 1 and x <= 9` for an integer `x`, so that no range is built."""
    match node:
        case Binary("in", needle, Binary("..", low, high)) if (
            needle.type == INT and is_literal(low, int) and is_literal(high, int)
        ):
            # The first comparison stores the value of `x`, so that `x` is evaluated only once.
            first_use = nodes.StoredOperand(needle, pos=needle.pos, type=INT)
            second_use = nodes.ReusedOperand(first_use, pos=needle.pos, type=INT)
            lower_check = Binary(">=", first_use, low, pos=node.pos, type=BOOL)
            upper_check = Binary("<=", second_use, high, pos=node.pos, type=BOOL)
            return Binary("and", lower_check, upper_check)
    return None


# -- filters and counts -------------------------------------------------------------------


def _merge_map_into_filter(node: Node) -> Node | None:
    """Merges `map(filter(xs, p), e)` into one loop that both filters and maps. This is not done if
    `e` uses `#index`, which must count only the elements that pass the filter."""
    match node:
        case Builtin("map", [Builtin("filter", arguments, merged_map_body=None), LoopBody(body)]):
            return None if _uses_index(body) else Builtin("filter", arguments, merged_map_body=body)
    return None


def _uses_index(node: Node) -> bool:
    """Returns whether a loop body uses `#index`, the index of the current element."""
    return any(
        isinstance(descendant, LoopVariable) and descendant.name == "index"
        for descendant in nodes.descendants(node)
    )


def _last_of_filter_becomes_find_last(node: Node) -> Node | None:
    """Rewrites `filter(...)[-1]` and `last(filter(...))` to `findLast`."""
    return _filter_access_becomes_search(
        node, index=-1, accessor_builtin="last", search_builtin="findLast"
    )


def _first_of_filter_becomes_find(node: Node) -> Node | None:
    """Rewrites `filter(...)[0]` and `first(filter(...))` to `find`."""
    return _filter_access_becomes_search(
        node, index=0, accessor_builtin="first", search_builtin="find"
    )


def _filter_access_becomes_search(
    node: Node, *, index: int, accessor_builtin: str, search_builtin: str
) -> Node | None:
    """Rewrites `filter(...)[index]` and `accessor_builtin(filter(...))` to a call of
    `search_builtin`.

    Indexing an empty result is an error, so the search that replaces an index must also fail if
    nothing matches.
    """
    match node:
        case nodes.Member(
            Builtin("filter", arguments, merged_map_body=map_body), key, optional=False
        ) if is_literal(key, int) and key.value == index:
            return Builtin(
                search_builtin, arguments, merged_map_body=map_body, fails_if_not_found=True
            )
        case Builtin(name, [Builtin("filter", arguments, merged_map_body=map_body)]) if (
            name == accessor_builtin
        ):
            return Builtin(search_builtin, arguments, merged_map_body=map_body)
    return None


def _len_of_filter_becomes_count(node: Node) -> Node | None:
    """Rewrites `len(filter(xs, p))` to `count(xs, p)`. A `map` that was merged into the filter is
    dropped."""
    match node:
        case Builtin("len", [Builtin("filter", arguments)]):
            return Builtin("count", arguments)
    return None


def _count_becomes_any(node: Node) -> Node | None:
    """Rewrites `count(xs, p) > 0` and `count(xs, p) >= 1` to `any(xs, p)`."""
    match node:
        case Binary(op, Builtin("count", [_, _] as arguments), Literal(limit)) if (
            type(limit) is int
        ):
            return Builtin("any", arguments) if (op, limit) in ((">", 0), (">=", 1)) else None
    return None


def _count_stops_early(node: Node) -> None:
    """Lets a `count` that is compared with a literal stop as soon as the comparison is decided."""
    match node:
        case Binary(op, Builtin("count", [_, _]) as count, Literal(limit)) if type(limit) is int:
            # For example, `count(...) > 2` is decided at the third match. The default 0, for an
            # operator such as `==`, means to count all matches.
            threshold = {">": limit + 1, "<=": limit + 1, ">=": limit, "<": limit}.get(op, 0)
            if threshold > 0:
                count.stop_at_count = threshold


# -- two loops over one collection --------------------------------------------------------

# The key is a builtin and the operator between two calls of it. The value is the operator that
# joins the two bodies: `none(xs, p) and none(xs, q)` becomes `none(xs, p or q)`.
_JOINING_OPERATORS = {
    **{("all", op): op for op in ("and", "&&")},
    **{("any", op): op for op in ("or", "||")},
    ("none", "and"): "or",
    ("none", "&&"): "||",
}


def _merge_loops(node: Node) -> Node | None:
    """Merges two loops over the same collection into one: `all(xs, p) && all(xs, q)`, `any(xs, p)
    || any(xs, q)` and `none(xs, p) && none(xs, q)`."""
    match node:
        case Binary(
            op,
            Builtin(name, [collection, LoopBody(left_body)]),
            Builtin(right_name, [right_collection, LoopBody(right_body)]),
        ) if (
            name == right_name
            and (name, op) in _JOINING_OPERATORS
            and nodes.are_structurally_equal(collection, right_collection)
        ):
            joined = Binary(_JOINING_OPERATORS[name, op], left_body, right_body, type=BOOL)
            # The two bodies may themselves be loops over one collection.
            body = copy_position_and_type(joined, _merge_loops(joined) or joined)
            return Builtin(name, [collection, LoopBody(body, type=BOOL)])
    return None


# -- sums ---------------------------------------------------------------------------------


def _sum_of_range_is_computed(node: Node) -> Node | None:
    """Computes a sum over a literal range, such as `sum(1..9)`, at compile time."""
    match node:
        case Builtin(name, [Binary("..", Literal(first), Literal(last)), *arguments]) if (
            type(first) is int and type(last) is int and first <= last
        ):
            # The formula for an arithmetic series, wrapping to 64 bits at each step as Go does.
            count = wrap_to_int64(last - first + 1)
            product = wrap_to_int64(count * wrap_to_int64(first + last))
            # Halve the product, truncating toward zero as Go does.
            total = -(-product // 2) if product < 0 else product // 2
            result = _compute_range_sum(name, arguments, total, count)
            return None if result is None else Literal(wrap_to_int64(result), type=INT)
    return None


def _compute_range_sum(name: str, arguments: Sequence[Node], total: int, count: int) -> int | None:
    """Returns the result of a call of the builtin `name` on a range, or None unless the call is one
    of these:

    - `sum` without a body, or with the body `#`, `# * k`, `# + k` or `# - k`.
    - `reduce` with the body `# + #acc`, and optionally the initial value `k`.

    `k` is an integer literal, and the operands may be in either order. `arguments` are the call's
    arguments after the range. `total` is the sum of the range's elements, and `count` is their
    number.
    """
    # In the patterns, the loop variable with the empty name is the element `#`.
    match name, arguments:
        case ("sum", []) | ("sum", [LoopBody(LoopVariable(""))]):
            return total
        case "sum", [LoopBody(Binary(op, LoopVariable(""), Literal(k)))] if type(k) is int:
            return {"*": total * k, "+": total + count * k, "-": total - count * k}.get(op)
        case "sum", [LoopBody(Binary(op, Literal(k), LoopVariable("")))] if type(k) is int:
            return {"*": total * k, "+": total + count * k, "-": count * k - total}.get(op)
        case "reduce", [
            LoopBody(Binary("+", LoopVariable(left), LoopVariable(right))),
            *initial_values,
        ]:
            if {left, right} != {"", "acc"}:  # the operands must be `#` and `#acc`
                return None
            match initial_values:
                case []:
                    return total
                case [Literal(k)] if type(k) is int:
                    return k + total
    return None


def _sum_of_items_becomes_addition(node: Node) -> Node | None:
    """Rewrites `sum([a, b, c])` to `a + (b + c)`. An invalid item then gives the error message of
    `+`."""
    match node:
        case Builtin("sum", [Array([_, _, *_] as items)]):
            total = items[-1]
            for item in reversed(items[:-1]):
                total = Binary("+", item, total, pos=node.pos, type=node.type)
            return total
    return None


def _sum_of_map_becomes_sum(node: Node) -> Node | None:
    """Rewrites `sum(map(xs, e))` to `sum(xs, e)`."""
    match node:
        case Builtin("sum", [Builtin("map", arguments) as inner]) if not _uses_index(inner):
            return Builtin("sum", arguments)
    return None


# -- the passes ---------------------------------------------------------------------------

# The same order as in the Go implementation.
_REWRITES_AFTER_FOLDING: tuple[_Rewrite, ...] = (
    _in_range_becomes_comparison,
    _merge_map_into_filter,
    _len_of_filter_becomes_count,
    _last_of_filter_becomes_find_last,
    _first_of_filter_becomes_find,
    _merge_loops,
    _sum_of_range_is_computed,
    _sum_of_items_becomes_addition,
    _sum_of_map_becomes_sum,
    _count_becomes_any,
    _count_stops_early,
)
