"""How filters read decimals that are written as text, large integers and NaN."""

import json
import math

import pytest

import mqlite

ID = 1234567890123456789


def outcome(expr, body):
    with mqlite.open(":memory:") as mq:
        mq.subscribe("orders", "review", expr=expr.replace("$", "body_json."))
        text = body if isinstance(body, str) else json.dumps(body)
        mq.publish("orders", text, properties={"limit": "100"})
        kept = mq.peek("review")
    return (kept[0].dead_letter_reason or "delivered") if kept else "skipped"


@pytest.mark.parametrize(
    ("expr", "body"),
    [
        ("$total == 500", {"total": "500.00"}),
        ("500 != $total", {"total": "5E+2"}),
        ("$total in [100, 500]", {"total": "500.00"}),
        ("$total not in 1..9", {"total": "5"}),
        ("500 in $totals", {"totals": ["1", "500.0"]}),
        ("$totals == [1, 2]", {"totals": ["1", "2"]}),
        ("any($totals, # == -1.5)", {"totals": ["-1.50"]}),
        ("$total == $limit", {"total": "5.0", "limit": 5}),
        ("$total > $limit", {"total": "500.00", "limit": "99.00"}),
        ("$total > $limit", {"total": "99.00", "limit": "500.00"}),
        ("$net + $tax > $limit", {"net": "100.00", "tax": "19.00", "limit": "110.00"}),
        ("$net + $tax == 3", {"net": "1", "tax": "2"}),
        (f"$id == {ID}", {"id": str(ID)}),
        ("sort($totals)[0] == $least", {"totals": ["9.00", "10.00"], "least": "9.00"}),
        (
            "sortBy($items, .price)[0].id == 1",
            {"items": [{"id": 1, "price": "9"}, {"price": "10"}]},
        ),
        ("$total == 500 || $missing > 1", {"total": "500"}),
        ("$total != 500 || $missing > 1", {"total": "500"}),
        ("$total == 500 && $note > 1", {"total": "500", "note": "none"}),
    ],
)
def test_a_result_that_depends_on_reading_text_as_a_number_is_an_error(expr, body):
    assert outcome(expr, body) == "FilterError"


@pytest.mark.parametrize(
    ("expr", "body", "matches"),
    [
        ("$total == 500", {"total": "4.90"}, False),
        ("$code == 7", {"code": "007"}, False),
        ("float($total) == 500", {"total": "500.00"}, True),
        ("$id == 5 || $id == '5'", {"id": "5"}, True),
        ("$id in [5, '5']", {"id": "5"}, True),
        ("$total == 5 && $kind == 'order'", {"total": "5", "kind": "note"}, False),
        ("$total == 5 && $fee > 1", {"total": "5", "fee": "0.5"}, False),
        ("$total > $limit", {"total": "500.00", "limit": "100.00"}, True),
        ("$old != $new || $retries > 1", {"old": "3.1", "new": "3.10"}, True),
        ("$new in $known", {"new": "3.10", "known": ["3.1", 4]}, False),
        ("$area + $number == $phone", {"area": "30", "number": "12", "phone": "3012"}, True),
        ("$shard < '5'", {"shard": "123"}, True),
        ("sort($totals)[0] == '1.00'", {"totals": ["9.00", "10.00", "1.00"]}, True),
        ("sort($names)[0] == '10'", {"names": ["9", "10", "a"]}, True),
        ("$n == '5'", {"n": 5}, False),
        ("$total > properties.limit", {"total": "99"}, True),
        ("$n == properties.limit", {"n": 100}, False),
        ("$start < $end", {"start": "2027-01-09", "end": "2027-01-10"}, True),
        (f"$id == {ID}", {"id": str(ID + 1)}, False),
        (f"$id == {ID} && int($id) == {ID}", {"id": ID}, True),
        (f"$id == {ID} || int($id) == {ID} || $id in [{ID}, 1]", {"id": ID + 1}, False),
        (f"$id == {2**53 + 1}", {"id": 2**53}, False),
        (f"$id == {2**63 - 1}", {"id": 2**63}, False),
        ("$a < $b && $a != $b && max($a, $b) == $b", {"a": -ID - 1, "b": -ID}, True),
        ("$a == $b", {"a": {"id": ID}, "b": {"id": ID + 1}}, False),
        ("len(uniq($ids)) == 2 && len(groupBy($ids, #)) == 2", {"ids": [ID, ID + 1, ID]}, True),
        ("$a + $a > 1e19 && $a * 1000 > 1e21 && sum([$a, $a]) > 1e19", {"a": 9 * 10**18}, True),
        ("$a + 0 == $a && type($a) == 'float'", {"a": ID}, True),
        ("$total > 100", {"total": 500, "a": math.nan, "b": -math.inf}, True),
        ("$total > 100 || $total <= 100", {"total": math.nan}, False),
        ("$total > 100", '{"total": Infinity, "deep": ' + "[" * 5000 + "]" * 5000 + "}", True),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_clear_result_is_no_error(expr, body, matches):
    assert outcome(expr, body) == ("delivered" if matches else "skipped")


def test_one_ambiguous_message_does_not_affect_the_others_of_its_batch():
    totals = ["500.00", 500, "4.90", 4] * 100
    with mqlite.open(":memory:") as mq:
        mq.subscribe("orders", "review", expr="body_json.total == 500")
        mq.publish_batch("orders", [mqlite.publication(json={"total": each}) for each in totals])
        stats = mq.stats("review")
        assert (stats.active, stats.dead_lettered) == (100, 100)
        assert "float()" in mq.peek("review")[0].dead_letter_description
