"""The dead letters that a failing filter makes, and what a redrive does with them."""

from __future__ import annotations

from decimal import Decimal

import pytest

import mqlite
from contract.looks import counts, one
from contract.ways import World
from mqlite import MoveResult
from mqlite.engine.messages import filter_errors
from mqlite.queue import MQ
from support.patience import eventually

FAULTY = "body_json.total > 100"
CORRECTED = "float(body_json.total) > 100"


def publish(mq: MQ, *totals: object, **fields: str) -> None:
    for total in totals:
        mq.publish("t", json={"total": total}, **fields)


def totals(mq: MQ, queue: str, state: str) -> list[object]:
    return [each.json()["total"] for each in mq.peek(queue, state=state)]


def test_a_failure_makes_a_dead_letter_and_a_missing_value_does_not(world: World) -> None:
    mq = world.mq
    mq.subscribe("t", "all")
    mq.subscribe("t", "s", expr=FAULTY)
    mq.update_queue("s", ordering_mode="group_fifo")
    publish(mq, Decimal(500), None)
    mq.publish("t", json={"total": "501"}, wait=False)
    eventually(lambda: mq.stats("all").total == 3)
    seq = mq.send("t", json={"total": "502"})
    assert totals(mq, "s", "dead_lettered") == ["500", "501", "502"]
    assert counts(mq, "s") == {"dead_lettered": 3}
    assert {(each.dead_letter_reason, each.dead_letter_description) for each in mq.peek("s")} == {
        ("FilterError", "invalid operation: string > int (1:17)")
    }
    assert (counts(mq, "all"), mq.peek("all")[-1].seq_number) == ({"active": 4}, seq)


@pytest.mark.parametrize("target", ["", "other"])
@pytest.mark.parametrize("is_slow", [False, True])
def test_a_redrive_delivers_deletes_or_keeps(
    world: World, target: str, is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    mq = world.mq
    if is_slow:
        monkeypatch.setattr(filter_errors, "_FILTER_SECONDS", 0)
    mq.create_queue("other")
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "500", "5", "many", 600)
    one(mq, "s").reject(reason="FilterError")
    mq.publish("t", json={"total": "700"}, delay="1h")
    mq.subscribe("t", "s", expr=f"{CORRECTED} && body_json.total != 600")
    assert mq.redrive("s", target=target) == MoveResult(3, filtered_out=1, filter_errors=1)
    assert totals(mq, "s", "dead_lettered") == ["5", "many"]
    mismatch, failure = mq.peek("s", state="dead_lettered")
    assert mismatch.dead_letter_description == "the filter rejects it"
    assert "float(" in failure.dead_letter_description
    assert totals(mq, target or "s", "active") == ["500", 600]
    assert totals(mq, target or "s", "scheduled") == ["700"]
    world.later(3_600_000)
    assert totals(mq, target or "s", "active") == ["500", 600, "700"]


def test_the_limit_of_a_redrive_covers_mismatches_but_not_failures(mq: MQ) -> None:
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "many", "5", "6", "500")
    mq.subscribe("t", "s", expr=CORRECTED)
    assert mq.redrive("s", max_messages=1) == MoveResult(0, filtered_out=1, filter_errors=1)
    mq.subscribe("t", "s", expr="")
    assert mq.redrive("s") == MoveResult(4)


def test_a_typo_in_the_corrected_filter_loses_nothing(mq: MQ) -> None:
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "500", "600")
    mq.subscribe("t", "s", expr="float(body_json.totl) > 100")
    assert mq.redrive("s") == MoveResult(0, filtered_out=2)
    assert "rejects it: invalid operation: float(" in mq.peek("s")[0].dead_letter_description
    mq.subscribe("t", "s", expr=CORRECTED)
    assert mq.redrive("s") == MoveResult(2)


@pytest.mark.parametrize("by_number", [False, True])
def test_repeated_redrives_skip_what_the_same_filter_has_kept(mq: MQ, by_number: bool) -> None:
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "many", "many", "5", "6", "7", "500", "600")
    chosen = [each.seq_number for each in mq.peek("s")] if by_number else None
    mq.subscribe("t", "s", expr=CORRECTED)
    assert [mq.redrive("s", chosen, max_messages=2) for _ in range(2)] == [
        MoveResult(0, filtered_out=2, filter_errors=2),
        MoveResult(1, filtered_out=1),
    ]
    assert mq.redrive("s", chosen, dry_run=True).count == 1
    assert [mq.redrive("s", chosen) for _ in range(2)] == [MoveResult(1), MoveResult(0)]
    assert mq.purge("s", chosen, dry_run=True).count == mq.purge("s", chosen).count == 5


def test_a_skipped_dead_letter_is_not_taken_for_a_completed_message(
    mq: MQ, caplog: pytest.LogCaptureFixture
) -> None:
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "500", 600)
    kept, completed = [each.seq_number for each in mq.peek("s")]
    one(mq, "s").complete()
    assert mq.redrive("s", [kept]) == MoveResult(0, filter_errors=1)
    assert mq.redrive("s", [kept]) == MoveResult(0)
    assert f"the filter has kept dead letter {kept}" in caplog.text
    assert "replay" not in caplog.text
    assert mq.redrive("s", [completed]) == MoveResult(0)
    assert "mqlite replay s" in caplog.text


def test_an_earlier_verdict_does_not_hide_a_handlers_dead_letter(mq: MQ) -> None:
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "5")
    for expr in CORRECTED, "":
        mq.subscribe("t", "s", expr=expr)
        mq.redrive("s")
    one(mq, "s").reject(reason="FilterError")
    mq.subscribe("t", "s", expr=CORRECTED)
    assert mq.redrive("s") == MoveResult(1)


@pytest.mark.costly
def test_a_limited_redrive_stops_after_a_thousand_failures(mq: MQ) -> None:
    mq.subscribe("t", "s", expr=FAULTY)
    mq.publish_batch("t", [mqlite.publication(json={"total": "many"}) for _ in range(1200)])
    publish(mq, "500")
    mq.subscribe("t", "s", expr=CORRECTED)
    assert mq.redrive("s", max_messages=100) == MoveResult(0, complete=False, filter_errors=1000)
    assert mq.redrive("s", max_messages=100) == MoveResult(1, filter_errors=200)


def test_a_bulk_retry_reaches_every_dead_letter_behind_a_slow_filter(
    mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filter_errors, "_FILTER_SECONDS", 0)
    mq.subscribe("t", "s", expr=FAULTY)
    publish(mq, "many", "5", "500", "600")
    mq.subscribe("t", "s", expr=CORRECTED)
    with pytest.warns(UserWarning, match="still fails stay.*rejects stay"):
        retried = mq.retry_matching(queue="s")
    assert (retried, totals(mq, "s", "active")) == (2, ["500", "600"])
    assert totals(mq, "s", "dead_lettered") == ["many", "5"]


@pytest.mark.parametrize(("blocks", "before", "after"), [(True, [], 2), (False, [501], 1)])
def test_its_group_waits_only_under_block_on_dead_letter(
    mq: MQ, blocks: bool, before: list[int], after: int
) -> None:
    def drain() -> list[object]:
        found = []
        while messages := mq.receive("s"):
            found.append(messages[0].json()["total"])
            messages[0].complete()
        return found

    mq.subscribe("t", "s", expr=FAULTY)
    mq.update_queue("s", block_on_dead_letter=blocks)
    batch = [mqlite.publication(json={"total": each}, group_id="g") for each in ("5", "500", 501)]
    mq.publish_batch("t", batch)
    assert drain() == before
    mq.subscribe("t", "s", expr=CORRECTED)
    mq.redrive("s")
    if blocks:
        assert drain() == []  # The mismatch stays at the head of its group.
        mq.purge("s")
    assert drain() == ["500", 501][:after]


def test_cancel_message_deletes_it_but_no_other_dead_letter(mq: MQ) -> None:
    mq.subscribe("t", "rejects")
    mq.subscribe("t", "s", expr=FAULTY)
    published = mq.publish("t", json={"total": "500"})
    one(mq, "rejects").reject(reason="FilterError")
    deliveries = mq.cancel_message("t", published.message_id)
    assert [each.state for each in deliveries] == ["dead_lettered", "canceled"]
    assert (counts(mq, "rejects"), counts(mq, "s")) == ({"dead_lettered": 1}, {})


@pytest.mark.parametrize("limit", [{"dlq_max_count": 2}, {"dlq_max_bytes": 28}])
def test_the_limits_on_count_and_size_ignore_them_and_that_on_age_does_not(
    world: World, limit: dict[str, int]
) -> None:
    mq = world.mq
    mq.subscribe("t", "s", expr=FAULTY)
    mq.update_queue("s", dlq_max_age="1h", **limit)
    publish(mq, "1", 501, 502, 503, "2", "3", "4")
    for _ in range(3):
        one(mq, "s").reject(reason="FilterError")
    world.maintain()
    assert totals(mq, "s", "dead_lettered") == ["1", 502, 503, "2", "3", "4"]
    world.later(7_200_000)
    assert counts(mq, "s") == {}


def test_a_replay_makes_them_too(mq: MQ) -> None:
    mq.create_topic("t", retain="1d")
    mq.subscribe("t", "all")
    publish(mq, "500", None, 501, group_id="g")
    mq.subscribe("t", "s", expr=FAULTY)
    assert mq.replay("s", since="1h", dry_run=True).count == 1
    result = mq.replay("s", since="1h")
    assert (result.count, result.filter_errors) == (1, 2)
    assert totals(mq, "s", "dead_lettered") == ["500"]
    assert one(mq, "s").json() == {"total": 501}


def test_a_schedule_makes_them_too(world: World) -> None:
    mq = world.mq
    mq.subscribe("t", "s", expr=FAULTY)
    mq.create_schedule("tick", queue="t", cron="@every 1m", json={"total": "500"})
    for _ in range(2):
        world.later(60_000)
    assert counts(mq, "s") == {"dead_lettered": 2}
