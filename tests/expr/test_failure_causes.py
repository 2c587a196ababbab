"""Which failures of a filter leave open whether the message matches."""

import pytest

from mqlite.expr import ExprRuntimeError
from mqlite.expr.message_filter import FilterInput, compile_filter

MESSAGE = FilterInput(body=b'{"text": "500", "n": 1, "list": []}')
OPERANDS = {
    "missing": "body_json.nothing > 1",
    "failure": "body_json.text > 1",
    "yes": "body_json.n == 1",
    "no": "body_json.n == 2",
}


def failure_of(expr):
    with pytest.raises(ExprRuntimeError) as caught:
        compile_filter(expr).matches(MESSAGE)
    return caught.value


@pytest.mark.parametrize(
    ("expr", "may_be_true"),
    [
        ("body_json.nothing * 2 > 1", False),
        ("body_json.list[0] == 1", False),
        ("int(properties.unset) > 1", False),
        ("date(properties.unset) > enqueued_at", False),
        ("body_json.text.field == 1", False),
        ("body_json.n.field == 1", False),
        ("not body_json.nothing", False),
        ("body_json.text * 2 > 1", True),
        ("date(body_json.text) > enqueued_at", True),
        ("body_json.n in ['a', 'b']", True),
        ("body_json.text", True),
        ("len(repeat(body_json.text, 1000000)) > 1", True),
    ],
)
def test_only_a_missing_value_rules_out_a_match(expr, may_be_true):
    assert failure_of(expr).may_be_true is may_be_true


@pytest.mark.parametrize("padding", [0, 100])  # A long chain does not run as closures.
@pytest.mark.parametrize(
    ("left", "operator", "right", "may_be_true"),
    [
        ("failure", "&&", "no", False),
        ("failure", "&&", "missing", False),
        ("failure", "&&", "yes", True),
        ("missing", "&&", "failure", False),
        ("missing", "||", "yes", True),
        ("missing", "||", "failure", True),
        ("missing", "||", "no", False),
        ("missing", "||", "missing", False),
        ("failure", "||", "missing", True),
        ("failure", "||", "no", True),
    ],
)
def test_the_right_operand_counts_after_the_left_has_failed(
    left, operator, right, may_be_true, padding
):
    neutral = ["yes" if operator == "&&" else "no"] * padding
    error = failure_of(f" {operator} ".join(OPERANDS[each] for each in (left, *neutral, right)))
    assert error.may_be_true is may_be_true
    assert error.message == failure_of(OPERANDS[left]).message
