"""Compiles a checked and optimised syntax tree into executable `forms`.

`_Lowering` has one method for each class in `nodes`, with the class's name in lower case. The
methods are *walks* (see `trampoline`): `yield self.visit(child)` is a recursive call that returns
the child's form, and `completed_walk(form)` returns a form without recursion.

Most nodes become an `Apply(function, pos, *parts)`. That form calls the function with the budget
and the values of the forms in `parts`, and reports errors at the source offset `pos`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any

from . import forms, nodes, operations, regex, trampoline
from .access import call_method, call_value, contains_value, get_member, slice_of
from .arithmetic import add, divide, int_range, modulo, multiply, negate, power, subtract
from .budget import Budget
from .builtins import BUILTINS, loops
from .builtins.loops import Loop, LoopRun
from .errors import EvaluationError, ExprTypeError
from .fastpaths import try_fast_literal_comparison, try_fast_member_access
from .forms import FALSE, Apply, Constant, Form
from .nodes import Node, is_literal
from .operations import ORDERINGS, equal
from .trampoline import Walk, completed_walk
from .types import INT, STRING, Env
from .values import MAX_INT, EnvValue


def lower(tree: Node, env: Env) -> tuple[Form, int]:
    """Returns the executable form of a tree, and the number of local variables that it needs.

    Raises ExprTypeError if constant folding has produced an invalid regular expression.
    """
    lowering = _Lowering(env)
    form: Form = trampoline.run(lowering.visit(tree))
    return form, lowering.slot_count


def _with_string_cost(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a function of the environment to charge one unit of work for each character of its
    string arguments."""

    def apply(budget: Budget, *values: Any) -> Any:
        for value in values:
            if type(value) is str:
                budget.visit(len(value))
        return function(*values)

    return apply


_OPERATIONS: dict[str, Callable[..., Any]] = {
    "+": add,
    "-": subtract,
    "*": multiply,
    "/": divide,
    "%": modulo,
    "**": power,
    "^": power,
    "..": int_range,
    "in": contains_value,
    "matches": operations.matches,
    "contains": operations.contains,
    "startsWith": operations.starts_with,
    "endsWith": operations.ends_with,
    "==": equal,
    **ORDERINGS,
}

# The loops to use where the optimiser has merged a following `map` into the builtin.
_MAPPING_LOOPS = {
    "filter": loops.filter_map,
    "find": loops.find_map,
    "findLast": loops.find_last_map,
}


# Go's error for a wrong number of arguments in a call that the static check skipped; see
# `BuiltinFunction.accepts_argument_count`.
_WRONG_ARGUMENT_COUNT = "runtime error: index out of range"

# The slots of `#index` and `#acc`, relative to the slot of `#`.
_POINTER_OFFSETS = {"index": loops.INDEX_SLOT_OFFSET, "acc": loops.ACCUMULATOR_SLOT_OFFSET}


class _Lowering(nodes.Visitor[Form]):
    def __init__(self, env: Env) -> None:
        self.env = env
        self.slot_count = 0
        """The number of slots allocated so far. A *slot* is the index of a local variable in
        `budget.locals`."""
        self.lets: list[tuple[str, int]] = []
        """The name and slot of each `let` variable in scope, innermost last."""
        self.loop_slots: list[int] = []
        """The slot of `#` for each enclosing loop, innermost last."""
        self.remembered_slots: dict[int, int] = {}
        """The slot of each `Remember` node (the `b` of `a < b < c`), by the node's `id`."""

    def new_slots(self, count: int = 1) -> int:
        """Allocates consecutive slots, and returns the first."""
        first = self.slot_count
        self.slot_count += count
        return first

    # -- values ----------------------------------------------------------------------------

    def literal(self, node: nodes.Literal | nodes.Folded) -> Walk[Form]:
        return completed_walk(Constant(node.value))

    # A `Folded` node, a constant that the optimiser has built, is lowered like a literal.
    folded = literal

    def name(self, node: nodes.Name) -> Walk[Form]:
        for name, slot in reversed(self.lets):
            if name == node.name:
                return completed_walk(forms.Local(slot))
        if node.name == "$env":
            name, fields = self.env.type_name, self.env.fields
            all_values = forms.AllVariables()
            return completed_walk(
                Apply(lambda _, values: EnvValue(name, fields, values), node.pos, all_values)
            )
        if node.name in self.env.variables:
            return completed_walk(forms.Variable(node.name))
        # The name of a function that is not called passes the type check, but fails at run time.
        message = f"cannot fetch {node.name} from {self.env.type_name}"
        return completed_walk(Apply(_failing_operation(message), node.pos))

    def pointer(self, node: nodes.Pointer) -> Walk[Form]:
        """Lowers a variable of the innermost loop: `#index`, `#acc`, or the element `#`, whose name
        is empty."""
        slot = self.loop_slots[-1]
        if node.name in _POINTER_OFFSETS:
            return completed_walk(forms.Local(slot + _POINTER_OFFSETS[node.name]))
        if node.name:
            raise ExprTypeError(f"unknown pointer {node.name}")
        return completed_walk(forms.Element(slot, node.pos))

    def remember(self, node: nodes.Remember) -> Walk[Form]:
        slot = self.remembered_slots[id(node)] = self.new_slots()
        return Apply(forms.make_local_setter(slot), node.pos, (yield self.visit(node.node)))

    def recall(self, node: nodes.Recall) -> Walk[Form]:
        return completed_walk(forms.Local(self.remembered_slots[id(node.source)]))

    def array(self, node: nodes.Array) -> Walk[Form]:
        items: list[Form] = yield self.visit_all(node.items)
        return Apply(operations.new_array, node.pos, *items)

    def map(self, node: nodes.Map) -> Walk[Form]:
        parts: list[Form] = []
        for entry in node.entries:
            parts.append((yield self.visit(entry.key)))
            parts.append((yield self.visit(entry.value)))
        return Apply(operations.new_map, node.pos, *parts)

    # -- operators -------------------------------------------------------------------------

    def unary(self, node: nodes.Unary) -> Walk[Form]:
        operand: Form = yield self.visit(node.operand)
        if node.op == "+":
            return operand
        function = negate if node.op == "-" else operations.logical_not
        return Apply(function, node.pos, operand)

    def binary(self, node: nodes.Binary) -> Walk[Form]:
        left: Form = yield self.visit(node.left)
        right: Form = yield self.visit(node.right)
        if node.op == "matches" and is_literal(node.right, str):
            return self.match(str(node.right.value), left, node.pos)
        match node.op:
            case "and" | "&&":
                return forms.IfElse(node.pos, left, right, FALSE)
            case "or" | "||":
                # Without a `then` form, a true condition gives True.
                return forms.IfElse(node.pos, left, None, right)
            case "??":
                return forms.Coalesce(left, right)
            case "in" if isinstance(right, Constant) and isinstance(right.value, frozenset):
                # The optimiser has turned a list of literals into this set.
                return Apply(partial(operations.in_set, right.value), node.pos, left)
            case "==" | "!=":
                equality_form = self.equality(node, left, right)
                return (
                    equality_form
                    if node.op == "=="
                    else Apply(operations.logical_not, node.pos, equality_form)
                )
        return Apply(_OPERATIONS[node.op], node.pos, left, right)

    def equality(self, node: nodes.Binary, left: Form, right: Form) -> Form:
        if node.left.type == node.right.type == STRING:
            fast_form = try_fast_literal_comparison(left, right, node.pos)
            return fast_form or Apply(operations.equal_strings, node.pos, left, right)
        if node.left.type == node.right.type == INT:
            return Apply(operations.equal_ints, node.pos, left, right)
        return Apply(equal, node.pos, left, right)

    def match(self, pattern: str, left: Form, pos: int) -> Form:
        """Lowers `left matches pattern` for a literal pattern, which is compiled only once."""
        try:
            compiled = regex.compile(pattern)
        except regex.PatternError as problem:
            raise ExprTypeError(str(problem)) from None
        return Apply(partial(operations.matches_compiled, compiled), pos, left)

    def conditional(self, node: nodes.Conditional) -> Walk[Form]:
        condition: Form = yield self.visit(node.condition)
        then: Form | None = None
        if node.then is not None:
            then = yield self.visit(node.then)
        otherwise: Form = yield self.visit(node.otherwise)
        return forms.IfElse(node.pos, condition, then, otherwise)

    # -- access and calls ------------------------------------------------------------------

    def chain(self, node: nodes.Chain) -> Walk[Form]:
        inner: Form = yield self.visit(node.node)
        return Apply(forms.end_optional_chain, node.pos, inner)

    def member(self, node: nodes.Member) -> Walk[Form]:
        name = node.key.value if isinstance(node.key, nodes.Literal) else None
        is_env_member = isinstance(node.base, nodes.Name) and node.base.name == "$env"
        if is_env_member and isinstance(name, str) and name in self.env.variables:
            return Apply(lambda budget, values: values[name], node.pos, forms.AllVariables())
        base: Form = yield self.visit(node.base)
        key: Form = yield self.visit(node.key)
        fast_form = try_fast_member_access(node, base, key)
        return fast_form or forms.ChainLink(get_member, node.pos, base, key, optional=node.optional)

    def slice(self, node: nodes.Slice) -> Walk[Form]:
        parts: list[Form] = [(yield self.visit(node.base))]
        # `slice_of` takes the stop before the start.
        for bound, default in ((node.stop, MAX_INT), (node.start, 0)):
            parts.append(Constant(default) if bound is None else (yield self.visit(bound)))
        return Apply(slice_of, node.pos, *parts)

    def call(self, node: nodes.Call) -> Walk[Form]:
        arguments: list[Form] = yield self.visit_all(node.arguments)
        callee = node.callee
        if isinstance(callee, nodes.Name) and callee.name in self.env.functions:
            function = self.env.functions[callee.name]
            if len(arguments) != len(function.signature.parameters):
                return Apply(_failing_operation(_WRONG_ARGUMENT_COUNT), node.pos, *arguments)
            return Apply(_with_string_cost(function.call), node.pos, *arguments)
        if isinstance(callee, nodes.Member) and is_literal(callee.key, str):
            base: Form = yield self.visit(callee.base)
            method = partial(call_method, str(callee.key.value))
            optional = callee.optional
            return forms.ChainLink(
                method, node.pos, base, *arguments, optional=optional, evaluate_arguments_first=True
            )
        callee_form: Form = yield self.visit(callee)
        return forms.ChainLink(
            call_value, node.pos, callee_form, *arguments, evaluate_arguments_first=True
        )

    def builtin(self, node: nodes.Builtin) -> Walk[Form]:
        builtin = BUILTINS[node.name]
        if builtin.loop is not None:
            return (yield from self.loop(node))
        arguments: list[Form] = yield self.visit_all(node.arguments)
        if not builtin.accepts_argument_count(len(arguments)):
            return Apply(_failing_operation(_WRONG_ARGUMENT_COUNT), node.pos, *arguments)
        return Apply(builtin.call, node.pos, *arguments)

    def loop(self, node: nodes.Builtin) -> Walk[Form]:
        collection: Form = yield self.visit(node.arguments[0])
        # One slot each for `#`, `#index` and `#acc`.
        slot = self.new_slots(3)
        self.loop_slots.append(slot)
        # `count` and `sum` may omit the body, which then defaults to the element `#`.
        body_node = (
            node.arguments[1] if len(node.arguments) > 1 else nodes.Pointer("", pos=node.pos)
        )
        body: Form = yield self.visit(body_node)
        start = _loop_factory(BUILTINS[node.name].call, node)
        # `merged_map_body` is set if the optimiser has merged `map(filter(xs, p), e)` into one loop. The
        # body then gives the value of `e`, or SKIP for an element that does not match `p`.
        if node.merged_map_body is not None:
            mapped: Form = yield self.visit(node.merged_map_body)
            body = forms.IfElse(node.pos, body, mapped, Constant(loops.SKIP))
            start = _loop_factory(_MAPPING_LOOPS[node.name], node)
        # The arguments after the body are also in the loop's scope. They are evaluated once, before
        # the first iteration.
        extra: list[Form] = yield self.visit_all(node.arguments[2:])
        self.loop_slots.pop()
        return forms.LoopOver(start, node.pos, slot, collection, body, *extra)

    def predicate(self, node: nodes.Predicate) -> Walk[Form]:
        return self.visit(node.body)

    # -- scopes ----------------------------------------------------------------------------

    def let(self, node: nodes.Let) -> Walk[Form]:
        value: Form = yield self.visit(node.value)
        slot = self.new_slots()
        self.lets.append((node.name, slot))
        body: Form = yield self.visit(node.body)
        self.lets.pop()
        # Store the value in its slot, and then evaluate the body, which gives the result.
        return Apply(
            forms.return_second,
            node.pos,
            Apply(forms.make_local_setter(slot), node.pos, value),
            body,
        )

    def sequence(self, node: nodes.Sequence) -> Walk[Form]:
        items: list[Form] = yield self.visit_all(node.items)
        # `a; b; c` becomes `second(second(a, b), c)`, which evaluates all items and gives the last.
        return reduce(partial(Apply, forms.return_second, node.pos), items)


def _loop_factory(loop: Callable[[LoopRun], Loop], node: nodes.Builtin) -> Callable[..., Loop]:
    """Returns the function that `forms.LoopOver` calls to start one run of the loop."""
    threshold, required = node.stop_at_count, node.fails_if_not_found

    def start(budget: Budget, items: Any, slot: int, extra: Sequence[Any]) -> Loop:
        return loop(LoopRun(budget, items, slot, extra, threshold, required))

    return start


def _failing_operation(message: str) -> Callable[..., Any]:
    """Returns a function for `Apply` that always raises an EvaluationError with this message."""

    def fail(budget: Budget, *_: Any) -> None:
        raise EvaluationError(message)

    return fail
