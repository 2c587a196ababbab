"""The parser, which turns the tokens of an expression into a syntax tree.

It is a recursive descent parser whose methods are generators: instead of calling each other, they
yield the call (see `trampoline`). Nesting is therefore not limited by Python's stack. Error
messages match the Go implementation of expr-lang.
"""

from __future__ import annotations

from collections.abc import Container

from . import nodes, trampoline
from .builtins import BUILTINS
from .lexer import (
    BRACKET,
    BYTES,
    EOF,
    IDENTIFIER,
    NUMBER,
    OPERATOR,
    STRING,
    Token,
    TokenCursor,
    parse_number,
)
from .nodes import Node, NodeT
from .trampoline import Walk

# The precedence of each operator; a higher number binds more tightly.
BINARY_PRECEDENCE = {
    "|": 0,
    "or": 10, "||": 10,
    "and": 15, "&&": 15,
    "==": 20, "!=": 20, "<": 20, "<=": 20, ">": 20, ">=": 20, "in": 20,
    "matches": 20, "contains": 20, "startsWith": 20, "endsWith": 20,
    "..": 25,
    "+": 30, "-": 30,
    "*": 60, "/": 60, "%": 60,
    "**": 100, "^": 100,
    "??": 500,
}  # fmt: skip

_UNARY = {"not": 50, "!": 50, "-": 90, "+": 90}

_RIGHT_ASSOCIATIVE = frozenset(["**", "^"])
_COMPARISONS = frozenset(["<", "<=", ">", ">="])
_NEGATABLE = frozenset(["in", "matches", "contains", "startsWith", "endsWith"])


_NAMED_LITERALS = {"true": True, "false": False, "nil": None}

_KEY_EXPECTED = (
    "a map key must be a quoted string, a number, a identifier, "
    "or an expression enclosed in parentheses"
)


def parse(
    source: str, *, builtins: Container[str], overridden: Container[str] = (), max_nodes: int
) -> Node:
    """Parses a source text into a tree.

    A call of a name in `builtins` becomes a builtin call, unless the name is `overridden`. Raises
    ExprSyntaxError at the first unexpected token, or when the tree exceeds `max_nodes` nodes.
    """
    parser = _Parser(source, builtins, overridden, max_nodes)
    return trampoline.run(parser.program())


class _Parser(TokenCursor):
    """Parses one source text.

    The base class `TokenCursor` reads the tokens. `current` is the next token, and `position` is its index, so
    `self.at += 1` consumes it. `next_is` tests the next token, `accept` consumes it if it matches, and
    `expect` consumes it or raises an error.
    """

    def __init__(
        self, source: str, builtins: Container[str], overridden: Container[str], max_nodes: int
    ) -> None:
        super().__init__(source)
        self.nodes_left = max_nodes
        self.builtins = builtins
        self.overridden = overridden
        self.predicate_depth = 0
        """The number of predicates around the current token. A *predicate* is the argument that a
        loop such as `filter` evaluates for each element."""

    def counted(self, node: NodeT) -> NodeT:
        """Counts a new node against `max_nodes`, and returns the node.

        The limit must be reached at the same point as in the Go implementation. So the nodes that
        Go does not count, such as the one for `if`, are created without this method.
        """
        self.nodes_left -= 1
        if self.nodes_left < 0:
            raise self.error("compilation failed: expression exceeds maximum allowed nodes")
        return node

    # -- sequences and statements ----------------------------------------------------------

    def program(self) -> Walk[Node]:
        node: Node = yield self.sequence()
        if self.current.kind != EOF:
            raise self.unexpected_token_error()
        return node

    def sequence(self) -> Walk[Node]:
        start = self.current.offset
        items: list[Node] = [(yield self.expression())]
        while self.accept(OPERATOR, ";"):
            if self.current.kind == EOF:
                break
            items.append((yield self.expression()))
        if len(items) == 1:
            return items[0]
        return self.counted(nodes.Sequence(items, pos=start))

    def expression(self, precedence: int = 0) -> Walk[Node]:
        """Parses an expression. With a precedence above 0, it parses only operators that bind at
        least that tightly."""
        if precedence > 0:
            return self.operation(precedence)
        if self.accept(OPERATOR, "let"):
            return self.let()
        if self.accept(OPERATOR, "if"):
            return self.if_else()
        return self.conditional()

    def let(self) -> Walk[Node]:
        name = self.expect(IDENTIFIER)
        self.expect(OPERATOR, "=")
        value: Node = yield self.expression()
        self.expect(OPERATOR, ";")
        body: Node = yield self.sequence()
        return self.counted(nodes.Let(name.value, value, body, pos=name.offset))

    def if_else(self) -> Walk[Node]:
        condition: Node = yield self.expression()
        then: Node = yield self.block()
        self.expect(OPERATOR, "else")
        otherwise: Node
        if self.accept(OPERATOR, "if"):
            otherwise = yield self.if_else()
        else:
            otherwise = yield self.block()
        return nodes.Conditional(condition, then, otherwise)

    def block(self) -> Walk[Node]:
        self.expect(BRACKET, "{")
        body: Node = yield self.sequence()
        self.expect(BRACKET, "}")
        return body

    # -- operators -------------------------------------------------------------------------

    def conditional(self) -> Walk[Node]:
        """Parses an operation that may be followed by `? a : b` or `?: b`."""
        node: Node = yield self.operation(0)
        while self.accept(OPERATOR, "?"):
            then: Node | None = None
            if not self.accept(OPERATOR, ":"):
                then = yield self.expression()
                self.expect(OPERATOR, ":")
            otherwise: Node = yield self.expression()
            node = self.counted(nodes.Conditional(node, then, otherwise, pos=self.current.offset))
        return node

    def operation(self, precedence: int) -> Walk[Node]:
        """Parses an operand and the following infix operators that have at least this
        precedence."""
        left: Node = yield self.operand()
        previous_operator = ""
        while (operator_tokens := self.infix(precedence)) is not None:
            token, negation = operator_tokens
            if token.value == "|":
                # The pipe `x | f(y)` means `f(x, y)`.
                left = yield self.call(self.expect(IDENTIFIER), [left])
            elif previous_operator == "??" and token.value != "??":
                raise self.error(
                    f"Operator ({token.value}) and coalesce expressions (??) cannot be mixed. "
                    "Wrap either by parentheses.",
                    token,
                )
            elif token.value in _COMPARISONS:
                left = yield self.comparison(left, token)
            else:
                left = yield self.binary(left, token)
                if negation is not None:
                    left = self.counted(nodes.Unary("not", left, pos=negation.offset))
            previous_operator = token.value
        return left

    def infix(self, precedence: int) -> tuple[Token, Token | None] | None:
        """Consumes the next infix operator if it has at least this precedence, and otherwise
        returns None.

        Returns two tokens: the operator, and the `not` before it (as in `not in`) or None.
        """
        if self.current.kind != OPERATOR:
            return None
        negation = self.current if self.accept(OPERATOR, "not") else None
        token = self.current
        if negation is not None and not (token.kind == OPERATOR and token.value in _NEGATABLE):
            raise self.unexpected_token_error()
        # A token that is not an infix operator gets -1, which is below every precedence.
        if BINARY_PRECEDENCE.get(token.value, -1) < precedence:
            if negation is not None:
                self.position -= 1  # leave the `not` for an outer call
            return None
        self.position += 1
        return token, negation

    def binary(self, left: Node, token: Token) -> Walk[Node]:
        # For a left-associative operator, the right operand may contain only tighter operators.
        precedence = BINARY_PRECEDENCE[token.value] + (token.value not in _RIGHT_ASSOCIATIVE)
        right: Node = yield self.expression(precedence)
        return self.counted(nodes.Binary(token.value, left, right, pos=token.offset))

    def comparison(self, left: Node, token: Token) -> Walk[Node]:
        """Parses a comparison. A chain such as `a < b <= c` becomes `a < b && b <= c`, with `b`
        evaluated once."""
        conjunction: Node | None = None
        while True:
            right: Node = yield self.expression(BINARY_PRECEDENCE[token.value] + 1)
            next_token = self.current
            chained = next_token.kind == OPERATOR and next_token.value in _COMPARISONS
            # If another comparison follows, `right` is also its left operand. `Remember` stores the
            # value, and the `Recall` below reads it back.
            middle = nodes.Remember(right, pos=right.pos) if chained else None
            compared = self.counted(
                nodes.Binary(token.value, left, middle or right, pos=token.offset)
            )
            if conjunction is None:
                conjunction = compared
            else:
                conjunction = self.counted(
                    nodes.Binary("&&", conjunction, compared, pos=token.offset)
                )
            if middle is None:
                return conjunction
            left = nodes.Recall(middle, pos=right.pos)
            token = self.advance()

    def operand(self) -> Walk[Node]:
        """Parses an operand of an infix operator, including its prefix operators and any accesses
        and calls after it."""
        token = self.current
        if token.kind == OPERATOR and token.value in _UNARY:
            self.position += 1
            operand: Node = yield self.expression(_UNARY[token.value])
            return self.counted(nodes.Unary(token.value, operand, pos=token.offset))
        node: Node
        if self.accept(BRACKET, "("):
            node = yield self.sequence()
            self.expect(BRACKET, ")")
        elif self.predicate_depth and token.kind == OPERATOR and token.value in ("#", "."):
            node = self.pointer()
        # `::name(...)` calls the builtin even if the environment overrides the name.
        elif self.accept(OPERATOR, "::"):
            node = yield self.call(self.expect(IDENTIFIER), [], overridable=False)
        elif token.kind == NUMBER:
            return self.number()
        elif token.kind == IDENTIFIER and token.value in _NAMED_LITERALS:
            self.position += 1
            return self.counted(nodes.Literal(_NAMED_LITERALS[token.value], pos=token.offset))
        else:
            node = yield self.primary()
        postfixed: Node = yield self.postfix(node)
        return postfixed

    # -- primaries -------------------------------------------------------------------------

    def pointer(self) -> Node:
        """Parses a variable of a predicate: `#index`, `#acc`, or the element `#`, whose name is
        empty."""
        # `.name` is short for `#.name`, so the dot is left for `postfix` to consume.
        start = self.current.offset
        name = ""
        if self.accept(OPERATOR, "#") and self.current.kind == IDENTIFIER:
            name = self.advance().value
        return self.counted(nodes.Pointer(name, pos=start))

    def number(self) -> Node:
        token = self.advance()
        try:
            value = parse_number(token.value)
        except ValueError as problem:
            raise self.error(str(problem)) from None
        return self.counted(nodes.Literal(value, pos=token.offset))

    def primary(self) -> Walk[Node]:
        token = self.current
        if self.accept(BRACKET, "["):
            items: list[Node] = yield self.items()
            return self.counted(nodes.Array(items, pos=token.offset))
        if self.accept(BRACKET, "{"):
            return (yield from self.map(token))
        if token.kind not in (STRING, BYTES, IDENTIFIER):
            raise self.unexpected_token_error()
        self.position += 1
        if token.kind != IDENTIFIER:
            value = token.value if token.kind == STRING else token.payload
            return self.counted(nodes.Literal(value, pos=token.offset))
        if self.next_is(BRACKET, "("):
            return (yield from self.call(token, []))
        return self.counted(nodes.Name(token.value, pos=token.offset))

    def has_next_item(self, closing: str, item_count: int) -> bool:
        """Returns whether another list item follows, consuming the comma before it. Otherwise
        consumes the closing bracket.

        `item_count` is the number of items so far. A trailing comma is allowed.
        """
        if self.accept(BRACKET, closing):
            return False
        if item_count:
            self.expect(OPERATOR, ",")
        return not (item_count and self.accept(BRACKET, closing))

    def items(self) -> Walk[list[Node]]:
        """Parses the items of an array, and its closing bracket."""
        items: list[Node] = []
        while self.has_next_item("]", item_count=len(items)):
            items.append((yield self.expression()))
        return items

    def map(self, opening: Token) -> Walk[Node]:
        entries: list[nodes.MapEntry] = []
        while self.has_next_item("}", item_count=len(entries)):
            if entries and self.next_is(OPERATOR, ","):
                raise self.unexpected_token_error()
            key: Node = yield self.map_key()
            self.expect(OPERATOR, ":")
            value: Node = yield self.expression()
            entries.append(self.counted(nodes.MapEntry(key, value, pos=opening.offset)))
        return self.counted(nodes.Map(entries, pos=opening.offset))

    def map_key(self) -> Walk[Node]:
        token = self.current
        if token.kind in (NUMBER, STRING, IDENTIFIER):
            self.position += 1
            return self.counted(nodes.Literal(token.value, pos=token.offset))
        if not self.next_is(BRACKET, "("):
            raise self.error(f"{_KEY_EXPECTED} (unexpected token {token})")
        return (yield from self.expression())

    # -- calls -----------------------------------------------------------------------------

    def call(self, name: Token, piped: list[Node], *, overridable: bool = True) -> Walk[Node]:
        """Parses a call of `name`, starting at the opening parenthesis. `piped` holds the left side
        of a `|`, which becomes the first argument."""
        arguments: list[Node]
        builtin = name.value in self.builtins
        if builtin and not (overridable and name.value in self.overridden):
            loop = BUILTINS[name.value].loop
            if loop is not None:
                arguments = yield self.loop_arguments(loop.argument_kinds[len(piped) :], piped)
            else:
                arguments = yield self.arguments(piped)
            return self.counted(nodes.Builtin(name.value, arguments, pos=name.offset))
        callee = self.counted(nodes.Name(name.value, pos=name.offset))
        arguments = yield self.arguments(piped)
        return self.counted(nodes.Call(callee, arguments, pos=name.offset))

    def arguments(self, piped: list[Node]) -> Walk[list[Node]]:
        arguments = list(piped)
        self.expect(BRACKET, "(")
        while self.has_next_item(")", item_count=len(arguments) - len(piped)):
            arguments.append((yield self.expression()))
        return arguments

    def loop_arguments(
        self, argument_kinds: tuple[str, ...], piped: list[Node]
    ) -> Walk[list[Node]]:
        """Parses the arguments of a loop. `argument_kinds` describes those that are expected
        between the parentheses: each is "value" or "predicate", with a "?" if the argument is
        optional."""
        arguments = list(piped)
        self.expect(BRACKET, "(")
        for kind in argument_kinds:
            if self.next_is(BRACKET, ")"):
                if kind.endswith("?"):
                    break
                raise self.error(f"expected at least {len(argument_kinds)} arguments")
            if len(arguments) > len(piped):
                self.expect(OPERATOR, ",")
            if kind.startswith("predicate"):
                arguments.append((yield self.predicate()))
            else:
                arguments.append((yield self.expression()))
        self.accept(OPERATOR, ",")
        self.expect(BRACKET, ")")
        return arguments

    def predicate(self) -> Walk[Node]:
        start = self.current
        self.predicate_depth += 1
        body: Node
        if self.next_is(BRACKET, "{"):
            body = yield self.block()
        else:
            body = yield self.expression()
            if self.next_is(OPERATOR, ";"):
                raise self.error("wrap predicate with brackets { and }")
        self.predicate_depth -= 1
        return self.counted(nodes.Predicate(body, pos=start.offset))

    # -- postfix ---------------------------------------------------------------------------

    def postfix(self, node: Node) -> Walk[Node]:
        """Parses the member accesses, method calls, indexes and slices that follow an operand."""
        while True:
            token = self.current
            if token.kind == OPERATOR and token.value in (".", "?."):
                self.position += 1
                optional = token.value == "?."
                if optional and self.next_is(BRACKET, "["):
                    node = yield self.index(node, optional=True)
                else:
                    node = yield self.member(node, optional)
            elif self.next_is(BRACKET, "["):
                node = yield self.index(node, optional=False)
            else:
                return node

    def member(self, node: Node, optional: bool) -> Walk[Node]:
        """Parses the name after `.` or, if `optional`, after `?.`, and the arguments of a method
        call."""
        name = self.advance()
        if name.kind != IDENTIFIER and not (name.kind == OPERATOR and name.value.isalpha()):
            raise self.error("expected name")
        # A single `Chain` node encloses a whole optional chain such as `a?.b.c`. If `node` is one,
        # add this access to its contents, and enclose the result in a new `Chain` below.
        continues_chain = isinstance(node, nodes.Chain)
        base = node.node if isinstance(node, nodes.Chain) else node
        key = self.counted(nodes.Literal(name.value, pos=name.offset))
        member = self.counted(nodes.Member(base, key, optional, pos=name.offset))
        result: Node = member
        if self.next_is(BRACKET, "("):
            member.is_method_callee = True
            arguments: list[Node] = yield self.arguments([])
            result = self.counted(nodes.Call(member, arguments, pos=name.offset))
        if continues_chain or optional:
            result = self.counted(nodes.Chain(result, pos=name.offset))
        return result

    def index(self, node: Node, optional: bool) -> Walk[Node]:
        """Parses `[key]` or `[start:stop]`."""
        opening = self.expect(BRACKET, "[").offset
        start: Node | None = None
        stop: Node | None = None
        if not self.next_is(OPERATOR, ":"):
            start = yield self.expression()
        # No colon follows, so this is `[key]`, and `start` holds the key.
        if start is not None and not self.next_is(OPERATOR, ":"):
            result: Node = self.counted(nodes.Member(node, start, optional, pos=opening))
            if optional:
                result = self.counted(nodes.Chain(result, pos=opening))
            self.expect(BRACKET, "]")
            return result
        self.expect(OPERATOR, ":")
        if not self.next_is(BRACKET, "]"):
            stop = yield self.expression()
        self.expect(BRACKET, "]")
        return self.counted(nodes.Slice(node, start, stop, pos=opening))
