"""Executable forms, into which a checked syntax tree is compiled.

A *form* is the executable version of a syntax node, and its *parts* are the forms of its operands.
A form can be evaluated in two ways:

- As a *closure*: nested Python functions. This is fast, but each level of the expression uses a
  Python stack frame.
- As *steps*: generators that `trampoline` runs. This is slow, but works at any depth.

A form runs as a closure unless its `height` exceeds `_MAX_CLOSURE_HEIGHT`. The shallow parts of a
deep form still run as closures. Either way, the evaluation takes the values of the variables and a
`Budget`, which limits the cost and also holds the local variables.

Throughout this module, a `slot` is an index into `budget.locals`, and `pos` is the source offset at
which an error is reported.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, TypeAlias, TypeVar

from . import trampoline
from .budget import Budget
from .builtins.loops import UNREADABLE, Loop, initial_locals, loop_items, require_readable
from .errors import EvaluationError
from .trampoline import Walk
from .values import Value, is_nil, require_bool

T = TypeVar("T")

Values: TypeAlias = Mapping[str, Value]
Evaluator: TypeAlias = Callable[[Values, Budget], Value]

_MAX_CLOSURE_HEIGHT = 60
"""The deepest nesting of closures. It is far below Python's recursion limit, because the code that
starts an evaluation has already used some of the stack."""

_SHORT_CIRCUITED = object()
"""The value that propagates through an optional chain (`a?.b.c`) after it has encountered nil."""


class Form(ABC):
    """The base class of executable forms. A form without parts is always evaluated as a closure."""

    height: int = 1
    """The number of levels in the form's subtree, including the form itself."""

    @cached_property
    def evaluator(self) -> Evaluator:
        """The function that evaluates this form, as a closure or in steps."""
        return self.build_closure()

    @abstractmethod
    def build_closure(self) -> Evaluator:
        """Builds a closure that calls the `evaluator` of the parts."""


class Compound(Form):
    """A form that has other forms as its parts."""

    def __init__(self, *parts: Form) -> None:
        self.parts = parts
        self.height = 1 + max((part.height for part in parts), default=0)

    @cached_property
    def evaluator(self) -> Evaluator:
        if self.height <= _MAX_CLOSURE_HEIGHT:
            return self.build_closure()
        return lambda values, budget: trampoline.run(self.evaluate_in_steps(values, budget))

    @abstractmethod
    def evaluate_in_steps(self, values: Values, budget: Budget) -> Walk[Value]:
        """Evaluates the form as a generator, which yields the evaluations of its parts."""


def call_with_error_position(pos: int, function: Callable[..., T], *arguments: Any) -> T:
    """Calls the function, and attributes an EvaluationError to the source offset `pos`."""
    try:
        return function(*arguments)
    except EvaluationError as error:
        raise error.with_default_offset(pos) from None


def evaluate(form: Form, values: Values, budget: Budget) -> Walk[Value]:
    """Evaluates a part from within `evaluate_in_steps`, as a closure if it is shallow enough."""
    if form.height <= _MAX_CLOSURE_HEIGHT or not isinstance(form, Compound):
        return form.evaluator(values, budget)
    value: Value = yield form.evaluate_in_steps(values, budget)
    return value


class Constant(Form):
    """A value that is known at compile time."""

    def __init__(self, value: Value) -> None:
        self.value = value

    def build_closure(self) -> Evaluator:
        value = self.value
        return lambda values, budget: value


TRUE, FALSE = Constant(True), Constant(False)


class Variable(Form):
    """A variable of the environment."""

    def __init__(self, name: str) -> None:
        self.name = name

    def build_closure(self) -> Evaluator:
        name = self.name
        return lambda values, budget: values[name]


class AllVariables(Form):
    """The mapping of all variables, from which `$env` is built."""

    def build_closure(self) -> Evaluator:
        return lambda values, budget: values


class Local(Form):
    """A local variable: a `let` name, `#index`, `#acc`, or an operand that is stored to be used
    twice, such as the `b` of `a < b < c`."""

    def __init__(self, slot: int) -> None:
        self.slot = slot

    def build_closure(self) -> Evaluator:
        slot = self.slot
        return lambda values, budget: budget.locals[slot]


def make_local_setter(slot: int) -> Callable[[Budget, Value], Value]:
    """Returns a function for `Apply` that stores its operand in a local slot, and returns the
    operand."""

    def keep(budget: Budget, value: Value) -> Value:
        budget.locals[slot] = value
        return value

    return keep


def return_second(budget: Budget, before: Value, value: Value) -> Value:
    """The function for `Apply` that implements `a; b`: it discards the value of `a`."""
    return value


def end_optional_chain(budget: Budget, value: Value) -> Value:
    """Ends an optional chain. A short-circuited chain and any nil-like value, such as a nil array,
    become plain nil."""
    return None if value is _SHORT_CIRCUITED or is_nil(value) else value


class Apply(Compound):
    """Calls a function with the budget and the values of all parts."""

    def __init__(self, function: Callable[..., Value], pos: int, *parts: Form) -> None:
        super().__init__(*parts)
        self.function = function
        self.pos = pos

    def build_closure(self) -> Evaluator:
        function, pos = self.function, self.pos
        evaluators = [part.evaluator for part in self.parts]
        right = self.parts[-1] if self.parts else None
        # The common numbers of operands have closures of their own, which avoid building a list.
        if len(evaluators) == 2 and isinstance(right, Constant):
            return _apply_to_constant(function, pos, evaluators[0], right.value)
        if len(evaluators) == 2:
            return _apply_two(function, pos, *evaluators)
        if len(evaluators) == 1:
            return _apply_one(function, pos, *evaluators)

        def apply(values: Values, budget: Budget) -> Value:
            arguments = [code(values, budget) for code in evaluators]
            try:
                return function(budget, *arguments)
            except EvaluationError as error:
                raise error.with_default_offset(pos) from None

        return apply

    def evaluate_in_steps(self, values: Values, budget: Budget) -> Walk[Value]:
        arguments: list[Value] = []
        for part in self.parts:
            arguments.append((yield evaluate(part, values, budget)))
        return call_with_error_position(self.pos, self.function, budget, *arguments)


def _apply_one(function: Callable[..., Value], pos: int, part: Evaluator) -> Evaluator:
    def apply(values: Values, budget: Budget) -> Value:
        argument = part(values, budget)
        try:
            return function(budget, argument)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return apply


def _apply_to_constant(
    function: Callable[..., Value], pos: int, first: Evaluator, right: Value
) -> Evaluator:
    def apply(values: Values, budget: Budget) -> Value:
        left = first(values, budget)
        try:
            return function(budget, left, right)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return apply


def _apply_two(
    function: Callable[..., Value], pos: int, first: Evaluator, second: Evaluator
) -> Evaluator:
    def apply(values: Values, budget: Budget) -> Value:
        left = first(values, budget)
        right = second(values, budget)
        try:
            return function(budget, left, right)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return apply


class ChainLink(Compound):
    """One member access or call in a chain such as `a?.b.c()`. The link is skipped once a `?.` has
    encountered nil.

    `function` is called with the budget, the value of `base`, and the values of `others`. For a
    member access, `others` is just the key, which is evaluated after the base. For a call, `others`
    are the arguments, and `others_first` is set because they are evaluated before the base.
    `optional` means that this link is written with `?.`.
    """

    def __init__(
        self,
        function: Callable[..., Value],
        pos: int,
        base: Form,
        *others: Form,
        optional: bool = False,
        evaluate_arguments_first: bool = False,
    ) -> None:
        super().__init__(base, *others)
        self.function = function
        self.pos = pos
        self.optional = optional
        self.evaluates_base_last = evaluate_arguments_first

    def build_closure(self) -> Evaluator:
        function, pos, optional = self.function, self.pos, self.optional
        base, *others = [part.evaluator for part in self.parts]

        def call_link(values: Values, budget: Budget) -> Value:
            arguments = [code(values, budget) for code in others]
            value = base(values, budget)
            if value is _SHORT_CIRCUITED or (optional and is_nil(value)):
                return _SHORT_CIRCUITED
            try:
                return function(budget, value, *arguments)
            except EvaluationError as error:
                raise error.with_default_offset(pos) from None

        return (
            call_link
            if self.evaluates_base_last
            else _member_link(function, pos, base, others[0], optional)
        )

    def evaluate_in_steps(self, values: Values, budget: Budget) -> Walk[Value]:
        base, *others = self.parts
        arguments: list[Value] = []
        if self.evaluates_base_last:
            for other in others:
                arguments.append((yield evaluate(other, values, budget)))
        value: Value = yield evaluate(base, values, budget)
        if value is _SHORT_CIRCUITED or (self.optional and is_nil(value)):
            return _SHORT_CIRCUITED
        if not self.evaluates_base_last:
            for other in others:
                arguments.append((yield evaluate(other, values, budget)))
        return call_with_error_position(self.pos, self.function, budget, value, *arguments)


def _member_link(
    function: Callable[..., Value], pos: int, base: Evaluator, key: Evaluator, optional: bool
) -> Evaluator:
    def member(values: Values, budget: Budget) -> Value:
        value = base(values, budget)
        if value is _SHORT_CIRCUITED or (optional and is_nil(value)):
            return _SHORT_CIRCUITED
        key_value = key(values, budget)
        try:
            return function(budget, value, key_value)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return member


# -- control flow ----------------------------------------------------------------------------


class IfElse(Compound):
    """A conditional, which also implements `and` and `or`.

    If `then` is None, a true condition gives True. So `a or b` is `Choose(pos, a, None, b)`, and `a
    and b` is `Choose(pos, a, b, FALSE)`.
    """

    def __init__(self, pos: int, condition: Form, then: Form | None, otherwise: Form) -> None:
        super().__init__(condition, otherwise, *(() if then is None else (then,)))
        self.pos = pos
        self.condition = condition
        self.then = TRUE if then is None else then
        self.otherwise = otherwise

    def build_closure(self) -> Evaluator:
        # The closures call `require_bool` only to raise its error for a condition that is not a boolean.
        # `and` and `or` have closures of their own, which return the constant branch directly.
        pos, condition = self.pos, self.condition.evaluator
        then, otherwise = self.then.evaluator, self.otherwise.evaluator

        def choose(values: Values, budget: Budget) -> Value:
            value = condition(values, budget)
            if value is True:
                return then(values, budget)
            if value is not False:
                call_with_error_position(pos, require_bool, value)
            return otherwise(values, budget)

        def logical_and(values: Values, budget: Budget) -> Value:
            value = condition(values, budget)
            if value is True:
                return then(values, budget)
            if value is not False:
                call_with_error_position(pos, require_bool, value)
            return False

        def logical_or(values: Values, budget: Budget) -> Value:
            value = condition(values, budget)
            if value is False:
                return otherwise(values, budget)
            if value is not True:
                call_with_error_position(pos, require_bool, value)
            return True

        if self.otherwise is FALSE:
            return logical_and
        return logical_or if self.then is TRUE else choose

    def evaluate_in_steps(self, values: Values, budget: Budget) -> Walk[Value]:
        value: Value = yield evaluate(self.condition, values, budget)
        if value is not True and value is not False:
            call_with_error_position(self.pos, require_bool, value)
        value = yield evaluate(self.then if value else self.otherwise, values, budget)
        return value


class Coalesce(Compound):
    """The `??` operator."""

    def build_closure(self) -> Evaluator:
        left, right = [part.evaluator for part in self.parts]

        def coalesce(values: Values, budget: Budget) -> Value:
            value = left(values, budget)
            return right(values, budget) if is_nil(value) else value

        return coalesce

    def evaluate_in_steps(self, values: Values, budget: Budget) -> Walk[Value]:
        left, right = self.parts
        value: Value = yield evaluate(left, values, budget)
        if is_nil(value):
            value = yield evaluate(right, values, budget)
        return value


class Element(Form):
    """`#`, the current element of a loop. Reading it is an error in a loop over a map."""

    def __init__(self, slot: int, pos: int) -> None:
        self.slot = slot
        self.pos = pos

    def build_closure(self) -> Evaluator:
        slot, pos = self.slot, self.pos

        def element(values: Values, budget: Budget) -> Value:
            value = budget.locals[slot]
            if value is not UNREADABLE:
                return value
            return call_with_error_position(pos, require_readable, value)

        return element


class LoopOver(Compound):
    """A call of a loop builtin, such as `filter`.

    The loop uses three consecutive slots, starting at `slot`: one each for the element `#`, for
    `#index`, and for the accumulator `#acc`. `extra` are the arguments after the body.
    `start(budget, items, slot, extra_values)` creates the generator that implements the builtin.
    """

    def __init__(
        self,
        start: Callable[..., Loop],
        pos: int,
        slot: int,
        collection: Form,
        body: Form,
        *extra: Form,
    ) -> None:
        super().__init__(collection, body, *extra)
        self.start = start
        self.pos = pos
        self.slot = slot

    def build_closure(self) -> Evaluator:
        pos, slot, start = self.pos, self.slot, self.start
        collection, body, *extra = [part.evaluator for part in self.parts]

        def loop_over(values: Values, budget: Budget) -> Value:
            iterable = collection(values, budget)
            items = call_with_error_position(pos, loop_items, budget, iterable)
            local_variables = budget.locals
            local_variables[slot : slot + 3] = initial_locals(items)
            loop = start(budget, items, slot, [code(values, budget) for code in extra])
            # The generator yields an element. Store it as `#`, evaluate the body, and send the
            # body's result to the generator, until the generator returns the result of the loop.
            body_result = None
            while True:
                try:
                    local_variables[slot] = loop.send(body_result)
                    budget.visit()
                except StopIteration as done:
                    return done.value
                except EvaluationError as error:
                    raise error.with_default_offset(pos) from None
                body_result = body(values, budget)

        return loop_over

    def evaluate_in_steps(self, values: Values, budget: Budget) -> Walk[Value]:
        collection, body, *others = self.parts
        iterable: Value = yield evaluate(collection, values, budget)
        items = call_with_error_position(self.pos, loop_items, budget, iterable)
        local_variables = budget.locals
        local_variables[self.slot : self.slot + 3] = initial_locals(items)
        extra: list[Value] = []
        for part in others:
            extra.append((yield evaluate(part, values, budget)))
        loop = self.start(budget, items, self.slot, extra)
        body_result: Any = None
        while True:
            try:
                local_variables[self.slot] = loop.send(body_result)
                budget.visit()
            except StopIteration as done:
                return done.value
            except EvaluationError as error:
                raise error.with_default_offset(self.pos) from None
            body_result = yield evaluate(body, values, budget)
