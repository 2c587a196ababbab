"""The static type check, which annotates every node with its type or rejects the expression.

`_Checker` has one method for each class in `nodes`, with the class's name in lower case. The
methods are *walks* (see `trampoline`): `yield self.visit(child)` is a recursive call that returns
the child's type, and `completed_walk(type)` returns a type without recursion.

Error messages match the Go implementation of expr-lang, including its spelling mistakes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

from . import nodes, regex, trampoline, types
from .builtins import BUILTINS
from .builtins.registry import LoopRule, TypeRule
from .errors import ExprTypeError, suggest_name
from .gotime.methods import method_signature
from .nodes import Node, is_literal
from .trampoline import Walk, completed_walk
from .types import UNKNOWN, Env, KeyTypeError, Signature, Type, TypeCheckError

_LITERAL_TYPES: dict[type, Type] = {
    type(None): types.NIL,
    bool: types.BOOL,
    int: types.INT,
    float: types.FLOAT,
    str: types.STRING,
    bytes: types.BYTES,
}


def check(tree: Node, env: Env, source: str) -> Type:
    """Sets the type of every node, and returns the type of the whole tree.

    Raises ExprTypeError for the first invalid node that it finds.
    """
    return trampoline.run(_Checker(env, source).visit(tree))


@dataclass(slots=True)
class _LoopScope:
    """The types of the variables inside a loop's body.

    The *body* (a `Predicate` node) is the argument that a loop such as `filter(xs, # > 1)`
    evaluates for each element. `element` is the type of `#`. `pointers` holds the types of `#index`
    and `#acc`, if the loop provides them; expr-lang calls such variables *pointers*.
    """

    element: Type
    pointers: Mapping[str, Type]


class _Checker(nodes.Visitor[Type]):
    def __init__(self, env: Env, source: str) -> None:
        self.env = env
        self.source = source
        self.lets: list[tuple[str, Type]] = []
        """The name and type of each `let` variable in scope, innermost last."""
        self.scopes: list[_LoopScope] = []
        """The enclosing loop bodies, innermost last."""

    def visit(self, node: Node) -> Walk[Type]:
        node_type: Type = yield super().visit(node)
        node.type = node_type
        return node_type

    def error(self, node: Node, message: str, hint: str | None = None) -> ExprTypeError:
        return ExprTypeError(message, self.source, node.pos, hint)

    def apply_rule(
        self,
        node: Node,
        rule: Callable[..., Type],
        *rule_arguments: Any,
        key_node_at_fault: Node | None = None,
    ) -> Type:
        """Calls a *type rule*, a function that computes a result type from operand types.

        If the rule fails, the error is reported at `node`. But if the rule rejects the key of an
        access such as `base[key]`, the error is reported at `key_node_at_fault`.
        """
        try:
            return rule(*rule_arguments)
        except TypeCheckError as rule_error:
            raise self.error(node, str(rule_error)) from None
        except KeyTypeError as rule_error:
            raise self.error(key_node_at_fault or node, str(rule_error)) from None

    # -- names and literals ----------------------------------------------------------------

    def literal(self, node: nodes.Literal) -> Walk[Type]:
        return completed_walk(_LITERAL_TYPES[type(node.value)])

    def name(self, node: nodes.Name) -> Walk[Type]:
        return completed_walk(self.let_type(node.name) or self.resolve(node, node.name))

    def let_type(self, name: str) -> Type | None:
        return next(
            (bound_type for bound_name, bound_type in reversed(self.lets) if bound_name == name),
            None,
        )

    def resolve(self, node: Node, name: str) -> Type:
        """Returns the type of a name that is not bound by `let`."""
        # `$env` is a struct whose fields are all the variables.
        if name == "$env":
            return types.ANY
        if name in self.env.variables:
            return self.env.variables[name]
        if name in self.env.functions:
            return types.function_type(self.env.functions[name].signature)
        if name in BUILTINS and name not in self.env.disabled:
            return BUILTINS[name].type
        raise self.unknown_name(node, name)

    def unknown_name(self, node: Node, name: str, *, called: bool = False) -> ExprTypeError:
        """Returns the error for an unknown name. Its hint suggests a similar function if the name
        is `called`, and otherwise a similar variable."""
        candidates = [*self.env.variables, *(bound_name for bound_name, _ in self.lets)]
        if called:
            candidates = [*self.env.functions, *(b for b in BUILTINS if b not in self.env.disabled)]
        suggestion = suggest_name(name, candidates)
        hint = None if suggestion is None else f'did you mean "{suggestion}"?'
        return self.error(node, f"unknown name {name}", hint)

    def pointer(self, node: nodes.Pointer) -> Walk[Type]:
        """Returns the type of a loop's variable. The element, `#`, has an empty name."""
        scope = self.scopes[-1]
        if not node.name:
            return completed_walk(scope.element)
        if node.name in scope.pointers:
            return completed_walk(scope.pointers[node.name])
        raise self.error(node, f"unknown pointer #{node.name}")

    # -- operators -------------------------------------------------------------------------

    def unary(self, node: nodes.Unary) -> Walk[Type]:
        operand: Type = yield self.visit(node.operand)
        return self.apply_rule(node, types.unary_type, node.op, operand)

    def binary(self, node: nodes.Binary) -> Walk[Type]:
        left: Type = yield self.visit(node.left)
        right: Type = yield self.visit(node.right)
        if node.op == "matches" and isinstance(node.right, nodes.Literal):
            self.check_pattern(node, node.right.value)
        return self.apply_rule(node, types.binary_type, node.op, left, right)

    def check_pattern(self, node: nodes.Binary, pattern: object) -> None:
        if isinstance(pattern, str):
            try:
                regex.compile(pattern)
            except regex.PatternError as problem:
                raise self.error(node, str(problem)) from None

    def remember(self, node: nodes.Remember) -> Walk[Type]:
        """Checks the `b` of `a < b < c`, which is evaluated once; `recall` is its second use."""
        return self.visit(node.node)

    def recall(self, node: nodes.Recall) -> Walk[Type]:
        return completed_walk(node.source.type)

    def conditional(self, node: nodes.Conditional) -> Walk[Type]:
        condition: Type = yield self.visit(node.condition)
        if condition.kind not in ("bool", "unknown"):
            raise self.error(
                node.condition, f"non-bool expression (type {condition}) used as condition"
            )
        # `c ?: b` has no `then` branch, and gives the condition itself.
        then: Type = condition
        if node.then is not None:
            then = yield self.visit(node.then)
        otherwise: Type = yield self.visit(node.otherwise)
        return types.conditional_type(then, otherwise)

    # -- access ----------------------------------------------------------------------------

    def chain(self, node: nodes.Chain) -> Walk[Type]:
        return self.visit(node.node)

    def member(self, node: nodes.Member) -> Walk[Type]:
        if isinstance(node.base, nodes.Name) and node.base.name == "$env":
            return self.env_member(node)
        base: Type = yield self.visit(node.base)
        key: Type = yield self.visit(node.key)
        literal_key = node.key.value if isinstance(node.key, nodes.Literal) else None
        if isinstance(literal_key, str):
            if base.is_unknown:
                return UNKNOWN
            method = method_signature(base, literal_key)
            if method is not None:
                return types.function_type(method, receiver=base)
        rule = partial(types.member_type, method=node.is_method_callee)
        return self.apply_rule(node, rule, base, key, literal_key, key_node_at_fault=node.key)

    def env_member(self, node: nodes.Member) -> Type:
        """Returns the type of `$env.name` or `$env[key]`."""
        # Like the Go implementation, do not check a computed key or its subexpressions.
        if not isinstance(node.key, nodes.Literal) or not isinstance(node.key.value, str):
            return UNKNOWN
        name = node.key.value
        if name in self.env.variables:
            return self.env.variables[name]
        if node.optional:
            return UNKNOWN
        raise self.unknown_name(node, name)

    def slice(self, node: nodes.Slice) -> Walk[Type]:
        base: Type = yield self.visit(node.base)
        if base.is_unknown:
            # Like the Go implementation, do not check the bounds if the base's type is unknown.
            return UNKNOWN
        if base.kind not in ("string", "array"):
            raise self.error(node, f"cannot slice {base}")
        for bound in (node.start, node.stop):
            if bound is not None:
                bound_type: Type = yield self.visit(bound)
                if bound_type.kind not in ("integer", "unknown"):
                    raise self.error(bound, f"non-integer slice index {bound_type}")
        return base

    # -- calls -----------------------------------------------------------------------------

    def call(self, node: nodes.Call) -> Walk[Type]:
        callee: Type = yield self.callee(node.callee)
        if isinstance(node.callee, nodes.Name) and node.callee.name == "$env":
            callee = self.env.type
        if callee.is_unknown:
            return UNKNOWN
        if callee.kind != "function":
            raise self.error(node, f"{callee} is not callable")
        name = self.called_name(node.callee)
        # The function has no fixed signature to check the arguments against.
        if callee.signature is None:
            yield self.visit_all(node.arguments)
            return UNKNOWN
        # `result_count` is the number of values that the function returns in Go.
        if callee.signature.result_count > 2:
            raise self.error(node, f"func {name} returns more then two values")
        result_type: Type = yield self.match_signatures(node, name, (callee.signature,))
        return result_type

    def match_signatures(
        self, node: nodes.Call | nodes.Builtin, name: str, signatures: Sequence[Signature]
    ) -> Walk[Type]:
        """Returns the result type of the first signature that matches the call. If none does,
        raises the error for the last signature.

        Arguments are visited lazily, from left to right, so that an argument of the wrong type is
        reported before an error inside a later argument. But a wrong number of arguments is
        reported only after all of them have been visited.
        """
        # The types of the arguments that have been visited so far.
        argument_types: list[Type] = []
        failure = types.ArgumentMismatch(f"no signature of {name}")
        for signature in signatures:
            mismatch = types.find_argument_count_mismatch(name, signature, len(node.arguments))
            if mismatch is not None:
                argument_types += yield self.visit_all(node.arguments[len(argument_types) :])
                failure = mismatch
                continue
            for index, parameter_type in enumerate(signature.parameters):
                if index == len(argument_types):
                    argument_types.append((yield self.visit(node.arguments[index])))
                mismatch = types.find_argument_type_mismatch(
                    name, parameter_type, argument_types[index], index
                )
                if mismatch is not None:
                    failure = mismatch
                    break
            else:
                return signature.result
        error_node = (
            node if failure.argument_index is None else node.arguments[failure.argument_index]
        )
        raise self.error(error_node, failure.message)

    def callee(self, node: Node) -> Walk[Type]:
        """Returns the type of the called expression. For an unknown name, the error suggests a
        function instead of a variable."""
        if isinstance(node, nodes.Name) and self.let_type(node.name) is None:
            try:
                node.type = self.resolve(node, node.name)
            except ExprTypeError:
                raise self.unknown_name(node, node.name, called=True) from None
            return node.type
        callee_type: Type = yield self.visit(node)
        return callee_type

    def called_name(self, callee: Node) -> str:
        if isinstance(callee, nodes.Name):
            return callee.name
        if isinstance(callee, nodes.Member) and is_literal(callee.key, str):
            return str(callee.key.value)
        return "function"

    def builtin(self, node: nodes.Builtin) -> Walk[Type]:
        builtin = BUILTINS[node.name]
        if builtin.loop is not None:
            return self.loop(node, builtin.loop)
        if node.name == "get":
            return self.get(node)
        if builtin.type_rule is None:
            return self.match_signatures(node, node.name, builtin.signatures)
        return self.check_with_rule(node, builtin.type_rule)

    def check_with_rule(self, node: nodes.Builtin, type_rule: TypeRule) -> Walk[Type]:
        argument_types: list[Type] = yield self.visit_all(node.arguments)
        return self.apply_rule(node, type_rule, argument_types)

    def get(self, node: nodes.Builtin) -> Walk[Type]:
        """Checks a call of the builtin `get(base, key)`."""
        if len(node.arguments) != 2:
            message = f"invalid number of arguments (expected 2, got {len(node.arguments)})"
            raise self.error(node, message)
        base_node, key_node = node.arguments
        base: Type = yield self.visit(base_node)
        key: Type = yield self.visit(key_node)
        if isinstance(base_node, nodes.Name) and base_node.name == "$env":
            if isinstance(key_node, nodes.Literal) and isinstance(key_node.value, str):
                return self.env.variables.get(key_node.value, UNKNOWN)
            return UNKNOWN
        return self.apply_rule(
            base_node, types.get_builtin_type, base, key, key_node_at_fault=key_node
        )

    def loop(self, node: nodes.Builtin, rule: LoopRule) -> Walk[Type]:
        """Checks a call of a loop builtin. Its arguments are the collection, the body, and for
        `sortBy` and `reduce` an optional third one. `count` and `sum` may omit the body."""
        collection: Type = yield self.visit(node.arguments[0])
        if collection.kind not in ("array", "unknown"):
            message = f"builtin {node.name} takes only array (got {collection})"
            raise self.error(node.arguments[0], message)
        body: Type | None = None
        if len(node.arguments) > 1:
            self.scopes.append(_LoopScope(collection.element_or_unknown, rule.loop_variable_types))
            body = yield self.visit(node.arguments[1])
            self.scopes.pop()
            if body.is_nil:
                message = "predicate should has one input and one output param"
                raise self.error(node.arguments[1], message)
            if rule.requires_bool_body and body.kind not in ("bool", "unknown"):
                message = f"predicate should return boolean (got {body})"
                raise self.error(node.arguments[1], message)
        if len(node.arguments) > 2:
            third_argument: Type = yield self.visit(node.arguments[2])
            if node.name == "sortBy" and third_argument.kind not in ("string", "unknown"):
                message = f"cannot use {third_argument} as argument (type string) to call sortBy "
                raise self.error(node.arguments[2], message)
        return rule.compute_result_type(collection, body)

    def predicate(self, node: nodes.Predicate) -> Walk[Type]:
        return self.visit(node.body)

    # -- collections and scopes ------------------------------------------------------------

    def array(self, node: nodes.Array) -> Walk[Type]:
        item_types: list[Type] = yield self.visit_all(node.items)
        if not item_types:
            return types.ARRAY
        same_type = all((a.name, a.kind) == (b.name, b.kind) for a, b in pairwise(item_types))
        return types.array_of(item_types[-1] if same_type else UNKNOWN)

    def map(self, node: nodes.Map) -> Walk[Type]:
        for entry in node.entries:
            yield self.visit(entry)
        return types.MAP

    def mapentry(self, node: nodes.MapEntry) -> Walk[Type]:
        yield self.visit(node.key)
        yield self.visit(node.value)
        # An entry is not a value, and `map` ignores this type.
        return types.NIL

    def let(self, node: nodes.Let) -> Walk[Type]:
        self.check_not_redeclared(node)
        value_type: Type = yield self.visit(node.value)
        self.lets.append((node.name, value_type))
        body: Type = yield self.visit(node.body)
        self.lets.pop()
        return body

    def check_not_redeclared(self, node: nodes.Let) -> None:
        kind_prefix: str | None = None
        if node.name in self.env.variables:
            kind_prefix = ""
        elif node.name in self.env.functions:
            kind_prefix = "function "
        elif node.name in BUILTINS:
            kind_prefix = "builtin "
        elif self.let_type(node.name) is not None:
            kind_prefix = "variable "
        if kind_prefix is not None:
            raise self.error(node, f"cannot redeclare {kind_prefix}{node.name}")

    def sequence(self, node: nodes.Sequence) -> Walk[Type]:
        item_types: list[Type] = yield self.visit_all(node.items)
        return item_types[-1]
