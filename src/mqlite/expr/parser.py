"""The parser, which turns the tokens of an expression into a syntax tree.

It is a recursive descent parser whose methods are generators (`Walk`).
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

_UNARY_PRECEDENCE = {"not": 50, "!": 50, "-": 90, "+": 90}

_RIGHT_ASSOCIATIVE = frozenset(["**", "^"])
_COMPARISONS = frozenset(["<", "<=", ">", ">="])
# The operators that may follow `not`, as in `a not in b`.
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
    return trampoline.run(parser.parse_program())


class _Parser(TokenCursor):
    """Parses one source text. The methods that read tokens, such as `accept` and `expect`, come
    from `TokenCursor`."""

    def __init__(
        self, source: str, builtins: Container[str], overridden: Container[str], max_nodes: int
    ) -> None:
        super().__init__(source)
        self.nodes_left = max_nodes
        self.builtins = builtins
        self.overridden = overridden
        self.loop_body_depth = 0
        """The number of loop bodies around the current token."""

    def count_node(self, node: NodeT) -> NodeT:
        """Counts a new node against `max_nodes`, and returns the node.

        The limit must be reached at the same point as in the Go implementation. So the nodes that
        Go does not count, such as the one for `if`, are created without this method.
        """
        self.nodes_left -= 1
        if self.nodes_left < 0:
            raise self.error("compilation failed: expression exceeds maximum allowed nodes")
        return node

    # -- sequences and statements ----------------------------------------------------------

    def parse_program(self) -> Walk[Node]:
        node: Node = yield self.parse_sequence()
        if self.current.kind != EOF:
            raise self.unexpected_token_error()
        return node

    def parse_sequence(self) -> Walk[Node]:
        start = self.current.offset
        items: list[Node] = [(yield self.parse_expression())]
        while self.accept(OPERATOR, ";"):
            if self.current.kind == EOF:
                break
            items.append((yield self.parse_expression()))
        if len(items) == 1:
            return items[0]
        return self.count_node(nodes.Sequence(items, pos=start))

    def parse_expression(self, min_precedence: int = 0) -> Walk[Node]:
        """Parses an expression. If `min_precedence` is above 0, it consumes only operators that
        bind at least that tightly."""
        if min_precedence > 0:
            return self.parse_infix_expression(min_precedence)
        if self.accept(OPERATOR, "let"):
            return self.parse_let()
        if self.accept(OPERATOR, "if"):
            return self.parse_if_else()
        return self.parse_conditional()

    def parse_let(self) -> Walk[Node]:
        name = self.expect(IDENTIFIER)
        self.expect(OPERATOR, "=")
        value: Node = yield self.parse_expression()
        self.expect(OPERATOR, ";")
        body: Node = yield self.parse_sequence()
        return self.count_node(nodes.Let(name.value, value, body, pos=name.offset))

    def parse_if_else(self) -> Walk[Node]:
        condition: Node = yield self.parse_expression()
        then: Node = yield self.parse_block()
        self.expect(OPERATOR, "else")
        otherwise: Node
        if self.accept(OPERATOR, "if"):
            otherwise = yield self.parse_if_else()
        else:
            otherwise = yield self.parse_block()
        return nodes.Conditional(condition, then, otherwise)

    def parse_block(self) -> Walk[Node]:
        self.expect(BRACKET, "{")
        body: Node = yield self.parse_sequence()
        self.expect(BRACKET, "}")
        return body

    # -- operators -------------------------------------------------------------------------

    def parse_conditional(self) -> Walk[Node]:
        """Parses an infix expression that may be followed by `? a : b` or `?: b`."""
        node: Node = yield self.parse_infix_expression(min_precedence=0)
        while self.accept(OPERATOR, "?"):
            then: Node | None = None
            if not self.accept(OPERATOR, ":"):
                then = yield self.parse_expression()
                self.expect(OPERATOR, ":")
            otherwise: Node = yield self.parse_expression()
            node = self.count_node(
                nodes.Conditional(node, then, otherwise, pos=self.current.offset)
            )
        return node

    def parse_infix_expression(self, min_precedence: int) -> Walk[Node]:
        """Parses an operand and the following infix operators that have at least
        `min_precedence`."""
        left: Node = yield self.parse_operand()
        previous_operator = ""
        while (operator_tokens := self.accept_infix_operator(min_precedence)) is not None:
            token, negation = operator_tokens
            if token.value == "|":
                # The pipe `x | f(y)` means `f(x, y)`.
                left = yield self.parse_call(self.expect(IDENTIFIER), piped=[left])
            elif previous_operator == "??" and token.value != "??":
                raise self.error(
                    f"Operator ({token.value}) and coalesce expressions (??) cannot be mixed. "
                    "Wrap either by parentheses.",
                    token,
                )
            elif token.value in _COMPARISONS:
                left = yield self.parse_comparison(left, token)
            else:
                left = yield self.parse_binary(left, token)
                if negation is not None:
                    left = self.count_node(nodes.Unary("not", left, pos=negation.offset))
            previous_operator = token.value
        return left

    def accept_infix_operator(self, min_precedence: int) -> tuple[Token, Token | None] | None:
        """Consumes the next infix operator if it has at least `min_precedence`, and otherwise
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
        if BINARY_PRECEDENCE.get(token.value, -1) < min_precedence:
            if negation is not None:
                self.position -= 1  # put the `not` back, for an outer call to consume
            return None
        self.advance()
        return token, negation

    def parse_binary(self, left: Node, token: Token) -> Walk[Node]:
        """Parses the right operand of the operator `token`, and returns the whole operation."""
        right_precedence = BINARY_PRECEDENCE[token.value]
        if token.value not in _RIGHT_ASSOCIATIVE:
            # The right operand may contain only operators that bind more tightly.
            right_precedence += 1
        right: Node = yield self.parse_expression(right_precedence)
        return self.count_node(nodes.Binary(token.value, left, right, pos=token.offset))

    def parse_comparison(self, left: Node, token: Token) -> Walk[Node]:
        """Parses a comparison. A chain such as `a < b <= c` becomes `a < b && b <= c`, with `b`
        evaluated once."""
        conjunction: Node | None = None
        while True:
            right: Node = yield self.parse_expression(BINARY_PRECEDENCE[token.value] + 1)
            next_token = self.current
            is_chained = next_token.kind == OPERATOR and next_token.value in _COMPARISONS
            # If another comparison follows, `right` is also its left operand. Its value is then
            # stored, and the next comparison reuses it.
            stored_right = nodes.StoredOperand(right, pos=right.pos) if is_chained else None
            comparison = self.count_node(
                nodes.Binary(token.value, left, stored_right or right, pos=token.offset)
            )
            if conjunction is None:
                conjunction = comparison
            else:
                conjunction = self.count_node(
                    nodes.Binary("&&", conjunction, comparison, pos=token.offset)
                )
            if stored_right is None:
                return conjunction
            left = nodes.ReusedOperand(stored_right, pos=right.pos)
            token = self.advance()

    def parse_operand(self) -> Walk[Node]:
        """Parses an operand of an infix operator, including its prefix operators and any accesses
        and calls after it."""
        token = self.current
        if token.kind == OPERATOR and token.value in _UNARY_PRECEDENCE:
            self.advance()
            operand: Node = yield self.parse_expression(_UNARY_PRECEDENCE[token.value])
            return self.count_node(nodes.Unary(token.value, operand, pos=token.offset))
        node: Node
        if self.accept(BRACKET, "("):
            node = yield self.parse_sequence()
            self.expect(BRACKET, ")")
        elif self.loop_body_depth and token.kind == OPERATOR and token.value in ("#", "."):
            node = self.parse_loop_variable()
        elif self.accept(OPERATOR, "::"):
            # `::name(...)` calls the builtin even if the environment overrides the name.
            node = yield self.parse_call(self.expect(IDENTIFIER), piped=[], overridable=False)
        elif token.kind == NUMBER:
            return self.parse_number()
        elif token.kind == IDENTIFIER and token.value in _NAMED_LITERALS:
            self.advance()
            return self.count_node(nodes.Literal(_NAMED_LITERALS[token.value], pos=token.offset))
        else:
            node = yield self.parse_primary()
        with_postfixes: Node = yield self.parse_postfix(node)
        return with_postfixes

    # -- primaries -------------------------------------------------------------------------

    def parse_loop_variable(self) -> Node:
        """Parses a variable of a loop: `#index`, `#acc`, or the current element `#`, whose name is
        empty."""
        # `.name` is short for `#.name`, so the dot is left for `parse_postfix` to consume.
        start = self.current.offset
        name = ""
        if self.accept(OPERATOR, "#") and self.current.kind == IDENTIFIER:
            name = self.advance().value
        return self.count_node(nodes.LoopVariable(name, pos=start))

    def parse_number(self) -> Node:
        token = self.advance()
        try:
            value = parse_number(token.value)
        except ValueError as problem:
            raise self.error(str(problem)) from None
        return self.count_node(nodes.Literal(value, pos=token.offset))

    def parse_primary(self) -> Walk[Node]:
        """Parses an array, a map, a string, a name or a call."""
        token = self.current
        if self.accept(BRACKET, "["):
            items: list[Node] = yield self.parse_array_items()
            return self.count_node(nodes.Array(items, pos=token.offset))
        if self.accept(BRACKET, "{"):
            return (yield from self.parse_map(token))
        if token.kind not in (STRING, BYTES, IDENTIFIER):
            raise self.unexpected_token_error()
        self.advance()
        if token.kind != IDENTIFIER:
            value = token.value if token.kind == STRING else token.payload
            return self.count_node(nodes.Literal(value, pos=token.offset))
        if self.next_is(BRACKET, "("):
            return (yield from self.parse_call(token, piped=[]))
        return self.count_node(nodes.Name(token.value, pos=token.offset))

    def advance_to_next_item(self, closing: str, item_count: int) -> bool:
        """Consumes the comma before the next item of a list and returns True, or consumes the
        closing bracket and returns False.

        `item_count` is the number of items so far. A trailing comma is allowed.
        """
        if self.accept(BRACKET, closing):
            return False
        if item_count == 0:
            return True
        self.expect(OPERATOR, ",")
        return not self.accept(BRACKET, closing)

    def parse_array_items(self) -> Walk[list[Node]]:
        """Parses the items of an array, and its closing bracket."""
        items: list[Node] = []
        while self.advance_to_next_item("]", item_count=len(items)):
            items.append((yield self.parse_expression()))
        return items

    def parse_map(self, opening: Token) -> Walk[Node]:
        entries: list[nodes.MapEntry] = []
        while self.advance_to_next_item("}", item_count=len(entries)):
            if entries and self.next_is(OPERATOR, ","):
                raise self.unexpected_token_error()
            key: Node = yield self.parse_map_key()
            self.expect(OPERATOR, ":")
            value: Node = yield self.parse_expression()
            entries.append(self.count_node(nodes.MapEntry(key, value, pos=opening.offset)))
        return self.count_node(nodes.Map(entries, pos=opening.offset))

    def parse_map_key(self) -> Walk[Node]:
        token = self.current
        if token.kind in (NUMBER, STRING, IDENTIFIER):
            self.advance()
            return self.count_node(nodes.Literal(token.value, pos=token.offset))
        if not self.next_is(BRACKET, "("):
            raise self.error(f"{_KEY_EXPECTED} (unexpected token {token})")
        return (yield from self.parse_expression())

    # -- calls -----------------------------------------------------------------------------

    def parse_call(self, name: Token, piped: list[Node], *, overridable: bool = True) -> Walk[Node]:
        """Parses a call of `name`, starting at the opening parenthesis. `piped` holds the left side
        of a `|`, which becomes the first argument."""
        arguments: list[Node]
        is_overridden = overridable and name.value in self.overridden
        if name.value in self.builtins and not is_overridden:
            # Only a builtin that takes a loop body, such as `filter`, has a loop rule.
            loop_rule = BUILTINS[name.value].loop
            if loop_rule is not None:
                remaining_kinds = loop_rule.argument_kinds[len(piped) :]
                arguments = yield self.parse_loop_arguments(remaining_kinds, piped)
            else:
                arguments = yield self.parse_arguments(piped)
            return self.count_node(nodes.Builtin(name.value, arguments, pos=name.offset))
        callee = self.count_node(nodes.Name(name.value, pos=name.offset))
        arguments = yield self.parse_arguments(piped)
        return self.count_node(nodes.Call(callee, arguments, pos=name.offset))

    def parse_arguments(self, piped: list[Node]) -> Walk[list[Node]]:
        arguments = list(piped)
        self.expect(BRACKET, "(")
        while self.advance_to_next_item(")", item_count=len(arguments) - len(piped)):
            arguments.append((yield self.parse_expression()))
        return arguments

    def parse_loop_arguments(
        self, argument_kinds: tuple[str, ...], piped: list[Node]
    ) -> Walk[list[Node]]:
        """Parses the arguments of a loop builtin. `argument_kinds` describes those that are
        expected between the parentheses: each is "value", or "predicate" for the loop body, with a
        "?" if the argument is optional."""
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
                arguments.append((yield self.parse_loop_body()))
            else:
                arguments.append((yield self.parse_expression()))
        self.accept(OPERATOR, ",")
        self.expect(BRACKET, ")")
        return arguments

    def parse_loop_body(self) -> Walk[Node]:
        start = self.current
        self.loop_body_depth += 1
        body: Node
        if self.next_is(BRACKET, "{"):
            body = yield self.parse_block()
        else:
            body = yield self.parse_expression()
            if self.next_is(OPERATOR, ";"):
                raise self.error("wrap predicate with brackets { and }")
        self.loop_body_depth -= 1
        return self.count_node(nodes.LoopBody(body, pos=start.offset))

    # -- postfix ---------------------------------------------------------------------------

    def parse_postfix(self, node: Node) -> Walk[Node]:
        """Parses the member accesses, method calls, indexes and slices that follow an operand."""
        while True:
            token = self.current
            if token.kind == OPERATOR and token.value in (".", "?."):
                self.advance()
                optional = token.value == "?."
                if optional and self.next_is(BRACKET, "["):
                    node = yield self.parse_index_or_slice(node, optional=True)
                else:
                    node = yield self.parse_member(node, optional)
            elif self.next_is(BRACKET, "["):
                node = yield self.parse_index_or_slice(node, optional=False)
            else:
                return node

    def parse_member(self, node: Node, optional: bool) -> Walk[Node]:
        """Parses the name after `.` or, if `optional`, after `?.`, and the arguments of a method
        call."""
        name = self.advance()
        is_word_operator = name.kind == OPERATOR and name.value.isalpha()  # as in `a.contains`
        if name.kind != IDENTIFIER and not is_word_operator:
            raise self.error("expected name")
        # One `Chain` node must enclose all of `a?.b.c`, so that a nil `a` skips `.c` too. So at
        # `.c`, unwrap `Chain(a?.b)`, add the access, and wrap the result again.
        continues_chain = isinstance(node, nodes.Chain)
        base = node.node if isinstance(node, nodes.Chain) else node
        key = self.count_node(nodes.Literal(name.value, pos=name.offset))
        member = self.count_node(nodes.Member(base, key, optional, pos=name.offset))
        result: Node = member
        if self.next_is(BRACKET, "("):
            member.is_method_callee = True
            arguments: list[Node] = yield self.parse_arguments(piped=[])
            result = self.count_node(nodes.Call(member, arguments, pos=name.offset))
        if continues_chain or optional:
            result = self.count_node(nodes.Chain(result, pos=name.offset))
        return result

    def parse_index_or_slice(self, node: Node, optional: bool) -> Walk[Node]:
        """Parses `[key]` or `[start:stop]`."""
        bracket_pos = self.expect(BRACKET, "[").offset
        start: Node | None = None
        stop: Node | None = None
        if not self.next_is(OPERATOR, ":"):
            start = yield self.parse_expression()
        # No colon follows, so this is `[key]`, and `start` holds the key.
        if start is not None and not self.next_is(OPERATOR, ":"):
            result: Node = self.count_node(nodes.Member(node, start, optional, pos=bracket_pos))
            if optional:
                result = self.count_node(nodes.Chain(result, pos=bracket_pos))
            self.expect(BRACKET, "]")
            return result
        self.expect(OPERATOR, ":")
        if not self.next_is(BRACKET, "]"):
            stop = yield self.parse_expression()
        self.expect(BRACKET, "]")
        return self.count_node(nodes.Slice(node, start, stop, pos=bracket_pos))
