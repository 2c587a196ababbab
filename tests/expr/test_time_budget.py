"""No filter runs longer than its time budget, on any body."""

from __future__ import annotations

import gc
import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from time import thread_time
from typing import Any, Final

import pytest

from mqlite.expr import Budget, ExprRuntimeError, compile, regex
from mqlite.expr.builtins import BUILTINS
from mqlite.expr.errors import OverBudget
from mqlite.expr.message_filter import MESSAGE_ENV, FilterInput, compile_filter
from recordings import read

from . import vectors

ALLOWED_S: Final = 0.02
TIMES: Final = 75
"""The tolerated multiple of the allowance: machines differ, and one step is not interrupted."""

AB: Final = "".join(random.Random(1).choices("ab", k=1_000_000))
NUMBERS: Final = [float(number) for number in range(5_000, 0, -1)]
VALUES: Final = {
    **FilterInput(subject="a", body=b"\xff" * 100_000).variable_values(),
    "body_json": {
        "text": "é\n" * 50_000,
        "broken": "[" + "1," * 50_000,
        "numbers": NUMBERS,
        "map": {str(number): number for number in NUMBERS},
    },
}

BUILTINS_BY_ARGUMENTS: Final = {
    "body_text": "trim upper lower toBase64 len type",
    "body_json.text": "toJSON string",
    'body_json.map, "1"': "get",
    "body_json.broken": "fromJSON",
    "toBase64(body_text)": "fromBase64",
    'body_text, "x"': "trimPrefix trimSuffix indexOf lastIndexOf hasPrefix hasSuffix",
    'body_text, "\\xff"': "split splitAfter",
    'body_text, "x", "y"': "replace",
    "body_text, 3": "repeat",
    'split(body_json.text, "\\n")': "join",
    "body_json.numbers": "first last reverse concat flatten sort max min mean median",
    "map(body_json.numbers, [#])": "uniq",
    "body_json.numbers, 4000": "take",
    "body_json.numbers, # < 0": "any one count filter find findLast findIndex findLastIndex",
    "body_json.numbers, # > 0": "all",
    "body_json.numbers, # == 0": "none",
    "body_json.numbers, # + 1": "map sum groupBy sortBy",
    "body_json.numbers, # + #acc": "reduce",
    "body_json.map": "keys values toPairs",
    "toPairs(body_json.map)": "fromPairs",
    "body_size": "int float abs ceil floor round bitnot",
    "body_size, 3": "bitand bitor bitxor bitnand bitshl bitshr bitushr",
    "": "now",
    '"1h"': "duration",
    '"Europe/Berlin"': "timezone",
    '"2024-02-29T12:00:00Z"': "date",
}
ARGUMENTS: Final = {
    name: arguments for arguments, names in BUILTINS_BY_ARGUMENTS.items() for name in names.split()
}


@contextmanager
def no_collections() -> Iterator[None]:
    """The collector of garbage runs in whichever thread allocates, and goes through all that the
    tests before have left."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def spent(source: str, values: Any) -> float:
    """The processor time of an evaluation that has no other bound than time."""
    program = compile(source, MESSAGE_ENV)
    budget = Budget(2**62, ALLOWED_S)
    with no_collections():
        started = thread_time()
        with pytest.raises(ExprRuntimeError, match="budget exceeded"):
            program.run(values, budget)
        return thread_time() - started


def is_cut_short(source: str, values: Any) -> bool:
    return spent(source, values) < TIMES * ALLOWED_S


def use_up(seconds: float) -> None:
    end = thread_time() + seconds
    while thread_time() <= end:
        pass


def test_a_full_garbage_collection_is_not_charged_to_the_budget() -> None:
    budget = Budget(seconds=ALLOWED_S)
    budget.check_limits()
    gc.collect()
    use_up(ALLOWED_S)
    budget.check_limits()
    gc.collect()
    use_up(ALLOWED_S)
    with pytest.raises(OverBudget):
        budget.check_limits()


@pytest.mark.parametrize("name", BUILTINS)
@pytest.mark.costly
def test_each_builtin_is_cut_short(name: str) -> None:
    source = f'all(1..900000, type({name}({ARGUMENTS[name]})) != "")'
    assert is_cut_short(source, VALUES)


@pytest.mark.parametrize(
    "operation",
    [
        'body_text contains "x"',
        'body_text startsWith "x"',
        "body_text == body_text + body_json.text",
        "body_text < body_json.text",
        "body_json.text[1:] == subject",
        "body_json.numbers == map(body_json.numbers, #)",
        "0 in body_json.numbers",
        "len(body_json.numbers[1:]) == 0",
        " or ".join(["2 ** 0.3 + # < 0"] * 90),
        'body_json.text matches "[a-z]{90}"',
        'subject matches "(" + string(#) + "){1000}"',
    ],
)
def test_each_operator_is_cut_short(operation: str) -> None:
    assert is_cut_short(f"all(1..900000, type({operation}) != subject)", VALUES)


@pytest.mark.parametrize(
    "pattern",
    ["(a|b)*a(a|b){200}c", "(a.{0,500}){2}z", "a" + "." * 3000 + "z", "(a?){900}a{900}c"],
)
def test_a_pattern_is_cut_short(pattern: str) -> None:
    """By itself each of them takes from two seconds to two minutes."""
    values = FilterInput(body=AB.encode()).variable_values()
    assert is_cut_short(f"body_text matches {pattern!r}", values)


@pytest.mark.parametrize("found", [False, True])
@pytest.mark.parametrize(
    "pattern", ["order-[0-9]+", "(((a{10}){10}){10})+b", r"[\w.-]{1,64}@[a-z.-]{1,255}[.][a-z]{2,}"]
)
def test_cheap_patterns_finish_on_a_large_body(pattern: str, found: bool) -> None:
    end = "a" * 1000 + "b order-1 joe@example.org"
    body = "a" * 1_000_000 + (end if found else "")
    sample = FilterInput(body=body.encode())
    assert (
        compile_filter(f"body_text matches `{pattern}`").matches(sample, Budget(seconds=4)) is found
    )


@pytest.mark.costly
def test_a_search_in_steps_finds_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vectors, "Budget", partial(Budget, seconds=3600))
    monkeypatch.setattr(regex, "_UNCHECKED_S", 0.0)
    monkeypatch.setattr(regex, "_MAX_SEARCH_FRACTION", 0.0)
    monkeypatch.setattr(regex, "_STEP_FRACTION", 0.0)
    recorded = [vector for vector in read("expr_golden.jsonl") if vector["cat"] == "regex"]
    assert list(vectors.failures(recorded)) == []
