"""All recorded outcomes of the reference engine."""

from __future__ import annotations

import pytest

from recordings import read

from . import vectors

GROUPS = [
    "asbool",
    "binary",
    "binary_bool",
    "budget",
    "builtin",
    "errfmt",
    "filter",
    "ident",
    "lexerr",
    "lit_coll",
    "lit_comment",
    "lit_num",
    "lit_str",
    "member",
    "optim",
    "parse",
    "prec",
    "pred",
    "regex",
    "soup",
    "typing",
    "unary",
]


@pytest.fixture(scope="module")
def golden() -> dict[str, list[dict[str, object]]]:
    groups: dict[str, list[dict[str, object]]] = {}
    for vector in read("expr_golden.jsonl"):
        groups.setdefault(vector["cat"], []).append(vector)
    return groups


def test_every_group_of_vectors_is_tested(golden: dict[str, list[dict[str, object]]]) -> None:
    assert sorted(golden) == sorted(GROUPS)


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.costly
def test_golden_vectors_pass(golden: dict[str, list[dict[str, object]]], group: str) -> None:
    assert list(vectors.failures(golden[group])) == []


def test_time_vectors_pass() -> None:
    assert list(vectors.failures(read("expr_time.jsonl"))) == []


def test_message_vectors_pass() -> None:
    found = read("expr_message.jsonl")
    different = {
        (vector["expr"], vector["message"]["body"])
        for vector in found
        if vectors.check_message(vector)
    }
    assert different == {*vectors.MISREAD_BY_GO}
