"""Executables: the objects that a syntax tree is compiled into, and that compute its value.

An executable normally runs as nested Python closures, which is fast. A very deep expression would
overflow Python's stack that way, so its upper levels run as generators instead (see `trampoline`).
Each executable with operands therefore has two equivalent implementations: `build_closure` and
`evaluate_as_generator`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, TypeAlias, TypeVar

from mqlite.expr import trampoline
from mqlite.expr.budget import Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.trampoline import Walk
from mqlite.expr.values import Value

T = TypeVar("T")

VariableValues: TypeAlias = Mapping[str, Value]
"""The values of the expression's input variables, by name."""

Evaluator: TypeAlias = Callable[[VariableValues, Budget], Value]
"""Computes a value. The `Budget` limits the cost, and also stores the local variables."""

_MAX_CLOSURE_HEIGHT = 60
"""The deepest nesting of closures. It is far below Python's recursion limit, because the code that
starts an evaluation has already used some of the stack."""


class Executable(ABC):
    """The compiled version of a syntax node. One without operands always runs as a closure."""

    height: int = 1
    """The number of levels in the executable's subtree, including itself."""

    @cached_property
    def evaluator(self) -> Evaluator:
        """The function that computes this executable's value."""
        return self.build_closure()

    @abstractmethod
    def build_closure(self) -> Evaluator:
        """Builds a closure that computes the value, by calling the `evaluator` of each operand."""


class CompoundExecutable(Executable):
    """An executable that has other executables as its operands."""

    def __init__(self, *operands: Executable) -> None:
        self.operands = operands
        self.height = 1 + max((operand.height for operand in operands), default=0)

    @cached_property
    def evaluator(self) -> Evaluator:
        if self.height <= _MAX_CLOSURE_HEIGHT:
            return self.build_closure()
        return lambda variables, budget: trampoline.run(
            self.evaluate_as_generator(variables, budget)
        )

    @abstractmethod
    def evaluate_as_generator(self, variables: VariableValues, budget: Budget) -> Walk[Value]:
        """Computes the same value as the closure, but without recursion: the generator yields the
        evaluation of each operand, and is sent its value."""


def call_with_error_position(pos: int, function: Callable[..., T], *arguments: Any) -> T:
    """Calls the function, and attributes an EvaluationError to the source offset `pos`."""
    try:
        return function(*arguments)
    except EvaluationError as error:
        raise error.with_default_offset(pos) from None


def evaluate_operand(
    executable: Executable, variables: VariableValues, budget: Budget
) -> Walk[Value]:
    """Evaluates an operand for `evaluate_as_generator`. An operand that is shallow enough still
    runs as a closure."""
    if executable.height <= _MAX_CLOSURE_HEIGHT or not isinstance(executable, CompoundExecutable):
        return executable.evaluator(variables, budget)
    value: Value = yield executable.evaluate_as_generator(variables, budget)
    return value


class Constant(Executable):
    """A value that is known at compile time."""

    def __init__(self, value: Value) -> None:
        self.value = value

    def build_closure(self) -> Evaluator:
        value = self.value
        return lambda variables, budget: value


TRUE = Constant(True)
FALSE = Constant(False)


class Variable(Executable):
    """An input variable, such as `subject`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def build_closure(self) -> Evaluator:
        name = self.name
        return lambda variables, budget: variables[name]


class AllVariables(Executable):
    """The mapping of all input variables, which an expression reads as `$env`."""

    def build_closure(self) -> Evaluator:
        return lambda variables, budget: variables


class LocalVariable(Executable):
    """A local variable: a `let` name, a loop's index or accumulator, or an operand that is stored
    to be used twice, such as the `b` of `a < b < c`."""

    def __init__(self, slot: int) -> None:
        self.slot = slot
        """The variable's index in `Budget.locals`."""

    def build_closure(self) -> Evaluator:
        slot = self.slot
        return lambda variables, budget: budget.locals[slot]


def make_local_setter(slot: int) -> Callable[[Budget, Value], Value]:
    """Returns a function for `Apply` that stores its operand in the local variable with the index
    `slot`, and returns the operand."""

    def set_local(budget: Budget, value: Value) -> Value:
        budget.locals[slot] = value
        return value

    return set_local


def return_second(budget: Budget, first: Value, second: Value) -> Value:
    """The function for `Apply` that implements `a; b`: it discards the value of `a`."""
    return second


class Apply(CompoundExecutable):
    """The general operation: evaluates all operands, and calls a function with the budget and their
    values."""

    def __init__(self, function: Callable[..., Value], pos: int, *operands: Executable) -> None:
        super().__init__(*operands)
        self.function = function
        self.pos = pos
        """The source offset at which an error of `function` is reported."""

    def build_closure(self) -> Evaluator:
        function, pos = self.function, self.pos
        evaluators = [operand.evaluator for operand in self.operands]
        last_operand = self.operands[-1] if self.operands else None
        # The common numbers of operands have closures of their own, which avoid building a list.
        if len(evaluators) == 2 and isinstance(last_operand, Constant):
            return _closure_with_constant_right(function, pos, evaluators[0], last_operand.value)
        if len(evaluators) == 2:
            return _binary_closure(function, pos, *evaluators)
        if len(evaluators) == 1:
            return _unary_closure(function, pos, *evaluators)

        def apply(variables: VariableValues, budget: Budget) -> Value:
            arguments = [evaluator(variables, budget) for evaluator in evaluators]
            try:
                return function(budget, *arguments)
            except EvaluationError as error:
                raise error.with_default_offset(pos) from None

        return apply

    def evaluate_as_generator(self, variables: VariableValues, budget: Budget) -> Walk[Value]:
        arguments: list[Value] = []
        for operand in self.operands:
            arguments.append((yield evaluate_operand(operand, variables, budget)))
        return call_with_error_position(self.pos, self.function, budget, *arguments)


# The closures repeat the `try` of `call_with_error_position`, to save a call on every evaluation.


def _unary_closure(
    function: Callable[..., Value], pos: int, evaluate_argument: Evaluator
) -> Evaluator:
    def apply(variables: VariableValues, budget: Budget) -> Value:
        argument = evaluate_argument(variables, budget)
        try:
            return function(budget, argument)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return apply


def _closure_with_constant_right(
    function: Callable[..., Value], pos: int, evaluate_left: Evaluator, right: Value
) -> Evaluator:
    def apply(variables: VariableValues, budget: Budget) -> Value:
        left = evaluate_left(variables, budget)
        try:
            return function(budget, left, right)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return apply


def _binary_closure(
    function: Callable[..., Value], pos: int, evaluate_left: Evaluator, evaluate_right: Evaluator
) -> Evaluator:
    def apply(variables: VariableValues, budget: Budget) -> Value:
        left = evaluate_left(variables, budget)
        right = evaluate_right(variables, budget)
        try:
            return function(budget, left, right)
        except EvaluationError as error:
            raise error.with_default_offset(pos) from None

    return apply
