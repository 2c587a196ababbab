"""Filters over messages, beyond what the vectors say."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

import pytest

from mqlite.expr import Budget, ExprRuntimeError
from mqlite.expr.message_filter import Filter, FilterInput, compile_filter

ORDER = FilterInput(
    subject="orders.eu.new",
    properties={"tier": "gold", "a": "1"},
    content_type="application/json",
    body=b'{"amount": 150, "tags": ["x"]}',
    enqueued_at_ms=1_700_000_000_000,
)


@pytest.mark.parametrize("source", ["", "  ", "\n\t\u00a0\u2003"])
def test_a_blank_filter_matches_everything(source: str) -> None:
    blank = compile_filter(source)
    assert blank.program is None
    assert blank.matches(FilterInput()) is True


@pytest.mark.parametrize(
    ("source", "matched"),
    [
        ('subject_parts[0] == "orders" && properties["tier"] == "gold"', True),
        ('subject_parts[1] == "us"', False),
        ('property_keys == ["a", "tier"]', True),
        ("body_size == 30", True),
        ("body_json.amount > 100 and 'x' in body_json.tags", True),
        ('body_text contains "amount"', True),
        ("visible_at == enqueued_at", True),
        ("body_json.missing", False),
        ('properties["missing"] == ""', True),
        ('get(properties, "missing") == nil', True),
        ("enqueued_at.Weekday().String() == 'Tuesday'", True),
        ("weeks(1) == days(7) and duration('1d12h') == hours(36)", True),
        ("seconds(body_json.missing) == seconds(0)", True),
        ("seconds(body_json.amount) == minutes(2.5 * 1 == 2.5 ? 2 : 3) + seconds(30)", True),
    ],
)
def test_filters_match_a_sample_order_as_expected(source: str, matched: bool) -> None:
    assert compile_filter(source).matches(ORDER, Budget()) is matched


def test_the_body_is_read_only_for_filters_that_mention_it(monkeypatch: Any) -> None:
    decoded: list[str] = []

    def counting(budget: Budget, text: str) -> Any:
        decoded.append(text)
        return {"a": 1.0}

    monkeypatch.setattr("mqlite.expr.message_filter.parse_json", counting)
    sample = FilterInput(body=b"{}")
    filters = [compile_filter("body_size == 2"), compile_filter("$env.body_json.a == nil")]
    assert all(each.matches(sample) for each in filters)
    assert decoded == []
    assert compile_filter("body_json.a == 1").matches(sample)
    assert compile_filter("body_json.a == 1 and $env.body_json.a == 1").matches(sample)
    assert decoded == ["{}"], "worked out once, however many filters look at it"
    assert compile_filter("$env.body_json.a == nil").matches(sample)


def test_a_name_that_the_optimizer_removes_is_not_read() -> None:
    assert "body_json" not in names(compile_filter("false && body_json.a.b"))
    assert "body_json" in names(compile_filter("body_json.a != nil"))


def names(filter: Filter) -> frozenset[str]:
    assert filter.program is not None
    return filter.program.names


@pytest.mark.parametrize("number", ["1e999", "1" + "0" * 400])
def test_a_number_that_is_too_large_is_infinity(number: str) -> None:
    sample = FilterInput(body=f'{{"a": {number}, "b": -{number}, "c": 1}}'.encode())
    source = "body_json.a > 1e308 && body_json.b < -1e308 && body_json.c == 1"
    assert compile_filter(source).matches(sample)


@pytest.mark.parametrize("body", [b"", b"[1]", b"{", b'{"a": 1} x'])
def test_a_body_that_is_no_json_object_reads_as_an_empty_one(body: bytes) -> None:
    sample = FilterInput(body=body)
    assert compile_filter("len(body_json) == 0").matches(sample)


def test_broken_text_stays_bytes() -> None:
    sample = FilterInput(body=b"\xff\xc3\xa9")
    assert compile_filter("len(body_text) == 2 and body_size == 3").matches(sample)
    assert compile_filter('body_text[1:] == "é" and body_text[1:2] + body_text[2:] == "é"').matches(
        sample
    )


def test_evaluation_failures_raise_expr_runtime_error() -> None:
    with pytest.raises(ExprRuntimeError, match="index out of range: 5"):
        compile_filter("subject_parts[5] == 'x'").matches(ORDER)
    with pytest.raises(ExprRuntimeError, match=r"bool\(float64\)"):
        compile_filter("body_json.amount").matches(ORDER)


def test_a_body_that_is_no_json_costs_no_work() -> None:
    body = b'{"a": [' + b"1, " * 10_000
    assert compile_filter("body_json.a == nil").matches(FilterInput(body=body), Budget(work=100))


def test_a_body_that_nests_too_deep_to_be_read_fast_costs_work() -> None:
    body = b'{"b": ' + b"[" * 9000 + b"]" * 9000 + b', "a": 1}'
    mentions = compile_filter("body_json.a == 1")
    assert mentions.matches(FilterInput(body=body), Budget())
    with pytest.raises(ExprRuntimeError, match="work budget exceeded"):
        mentions.matches(FilterInput(body=body), Budget(work=10_000))


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("float(subject) > 1", "\N{LATIN SMALL LETTER DOTLESS I}nf"),
        ("date(subject) > enqueued_at", "02 Jan 06 15:04 GMT+" + "1" * 5000),
        ("timezone(subject) != nil", "a/" * 2000 + "b"),
    ],
    ids=["float", "date", "timezone"],
)
def test_text_that_python_cannot_convert_raises_an_expression_error(source: str, text: str) -> None:
    with pytest.raises(ExprRuntimeError):
        compile_filter(source).matches(FilterInput(subject=text))


def test_a_layout_may_hold_any_byte() -> None:
    appended = compile_filter('enqueued_at.AppendFormat(b"", body_text)[0] == 255')
    assert appended.matches(FilterInput(body=b"\xff"))


@pytest.mark.skipif(sys.platform == "win32", reason="TZ does not set the zone on Windows")
@pytest.mark.parametrize(("month", "is_dst"), [("01", False), ("07", True)])
def test_the_zone_of_the_host_reports_daylight_saving_time(month: str, is_dst: bool) -> None:
    source = f"date('2030-{month}-15').Local().IsDST()"
    code = (
        "from mqlite.expr.message_filter import FilterInput, compile_filter\n"
        f"print(compile_filter({source!r}).matches(FilterInput()))"
    )
    environment = os.environ | {"TZ": "CET-1CEST,M3.5.0,M10.5.0/3"}
    printed = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
    assert printed.strip() == str(is_dst)
