"""A syntax tree as text that parses to the same tree.

Every operation is put in brackets, so the text does not depend on precedence.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mqlite.expr import trampoline
from mqlite.expr.nodes import (
    Array,
    Binary,
    Builtin,
    Call,
    Chain,
    Conditional,
    FoldedConstant,
    Let,
    Literal,
    LoopBody,
    LoopVariable,
    Map,
    MapEntry,
    Member,
    Name,
    Node,
    ReusedOperand,
    Sequence,
    Slice,
    StoredOperand,
    Unary,
)
from mqlite.expr.text import is_identifier_char, replace_invalid_utf8
from mqlite.expr.trampoline import Walk, completed_walk


def print_tree(tree: Node) -> str:
    """The text of a tree as parsed. Optimised trees print for a human or a comparison only."""
    return trampoline.run(_print(tree))


def _print(node: Node) -> Walk[str]:
    return _PRINTERS[type(node)](node)


def _all(nodes: list[Any], separator: str = ", ") -> Walk[str]:
    texts: list[str] = []
    for node in nodes:
        texts.append((yield _print(node)))
    return separator.join(texts)


def _literal(node: Literal) -> Walk[str]:
    return completed_walk(literal_text(node.value))


def literal_text(value: bool | int | float | str | bytes | None) -> str:
    """A literal as it would be written."""
    match value:
        case None:
            return "nil"
        case bool():
            return "true" if value else "false"
        case int():
            return str(value)
        case float():
            text = repr(value)
            return text if "e" in text or "." in text else f"({text})"
        case bytes():
            return 'b"' + "".join(f"\\x{byte:02x}" for byte in value) + '"'
        case str():
            return f'"{"".join(map(_escape, replace_invalid_utf8(value)))}"'


def _escape(char: str) -> str:
    if char in '"\\':
        return f"\\{char}"
    return char if char.isprintable() else f"\\u{{{ord(char):x}}}"


def _folded(node: FoldedConstant) -> Walk[str]:
    return completed_walk(repr(node.value))


def _name(node: Name) -> Walk[str]:
    return completed_walk(node.name)


def _pointer(node: LoopVariable) -> Walk[str]:
    # In brackets, lest a name that follows be taken for the pointer's own.
    return completed_walk(f"#{node.name}" if node.name else "(#)")


def _unary(node: Unary) -> Walk[str]:
    operand: str = yield _print(node.operand)
    return f"({node.op} {operand})"


def _binary(node: Binary) -> Walk[str]:
    if isinstance(node.left, ReusedOperand):
        # The rest of a chain of comparisons; what comes before is printed by the `&&` around.
        tail: str = yield _print(node.right)
        return f" {node.op} {tail}"
    left: str = yield _print(node.left)
    right: str = yield _print(node.right)
    if isinstance(node.right, Binary) and isinstance(node.right.left, ReusedOperand):
        return f"{left[:-1]}{right})"
    return f"({left} {node.op} {right})"


def _remember(node: StoredOperand) -> Walk[str]:
    text: str = yield _print(node.node)
    return text


def _recall(node: ReusedOperand) -> Walk[str]:
    return completed_walk("_")


def _conditional(node: Conditional) -> Walk[str]:
    condition: str = yield _print(node.condition)
    otherwise: str = yield _print(node.otherwise)
    if node.then is None:
        return f"({condition} ?: {otherwise})"
    then: str = yield _print(node.then)
    return f"({condition} ? {then} : {otherwise})"


def _member(node: Member) -> Walk[str]:
    base: str = yield _print(node.base)
    dot = "?." if node.optional else "."
    if isinstance(node.key, Literal) and isinstance(node.key.value, str):
        name = node.key.value
        if _is_name(name):
            return f"{base}{dot}{name}"
    key: str = yield _print(node.key)
    return f"{base}?.[{key}]" if node.optional else f"{base}[{key}]"


def _is_name(text: str) -> bool:
    return text != "" and all(map(is_identifier_char, text)) and text[0] not in "0123456789"


def _chain(node: Chain) -> Walk[str]:
    text: str = yield _print(node.node)
    return text


def _slice(node: Slice) -> Walk[str]:
    base: str = yield _print(node.base)
    bounds = ["", ""]
    for index, bound in enumerate((node.start, node.stop)):
        if bound is not None:
            bounds[index] = yield _print(bound)
    return f"{base}[{':'.join(bounds)}]"


def _call(node: Call) -> Walk[str]:
    callee: str = yield _print(node.callee)
    arguments: str = yield _all(node.arguments)
    return f"{callee}({arguments})"


def _builtin(node: Builtin) -> Walk[str]:
    arguments: str = yield _all(node.arguments)
    if node.merged_map_body is None:
        return f"{node.name}({arguments})"
    mapped: str = yield _print(node.merged_map_body)
    return f"map({node.name}({arguments}), {{{mapped}}})"


def _predicate(node: LoopBody) -> Walk[str]:
    body: str = yield _print(node.body)
    return f"{{{body}}}"


def _array(node: Array) -> Walk[str]:
    items: str = yield _all(node.items)
    return f"[{items}]"


def _map(node: Map) -> Walk[str]:
    entries: str = yield _all(node.entries)
    return f"{{{entries}}}"


def _map_entry(node: MapEntry) -> Walk[str]:
    key: str = yield _print(node.key)
    value: str = yield _print(node.value)
    literal = isinstance(node.key, Literal) and isinstance(node.key.value, str)
    return f"{key}: {value}" if literal else f"({key}): {value}"


def _let(node: Let) -> Walk[str]:
    value: str = yield _print(node.value)
    body: str = yield _print(node.body)
    return f"(let {node.name} = {value}; {body})"


def _sequence(node: Sequence) -> Walk[str]:
    items: str = yield _all(node.items, "; ")
    return f"({items})"


_PRINTERS: dict[type[Node], Callable[[Any], Walk[str]]] = {
    Array: _array,
    Binary: _binary,
    Builtin: _builtin,
    Call: _call,
    Chain: _chain,
    Conditional: _conditional,
    FoldedConstant: _folded,
    Let: _let,
    Literal: _literal,
    Map: _map,
    Member: _member,
    Name: _name,
    MapEntry: _map_entry,
    LoopVariable: _pointer,
    LoopBody: _predicate,
    ReusedOperand: _recall,
    StoredOperand: _remember,
    Sequence: _sequence,
    Slice: _slice,
    Unary: _unary,
}
