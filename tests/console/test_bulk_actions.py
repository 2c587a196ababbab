"""An action on all that match reaches what it has counted, while workers go on."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

import mqlite
from console.conftest import on_file_and_postgres
from mqlite.clock import ManualClock

pytestmark = on_file_and_postgres

LOCAL_TIME = """(ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60000)
    .toISOString().slice(0, 19).replace(/:00$/, "")"""


@pytest.fixture
def mq(database):
    with mqlite.open(database, clock=ManualClock()) as queue:
        yield queue


@pytest.fixture
def orders(tab, mq):
    """Thirty dead letters with totals of 10 to 300, and a corrected filter that twenty pass."""
    mq.subscribe("orders", "large", expr='body_json.total > "100"')
    for total in range(10, 301, 10):
        mq.publish("orders", json={"total": total})
    assert mq.stats("large").dead_lettered == 30
    mq.subscribe("orders", "large", expr="body_json.total > 100")
    tab.go("#/queues/large?state=dead_lettered")


def redrive_all(tab, at_most):
    tab.click("Redrive all")
    tab.fill("At most", str(at_most))
    tab.answer("Continue")


def test_redrive_all_passes_the_dead_letters_that_the_filter_has_kept(tab, mq, orders):
    redrive_all(tab, 5)
    tab.answer("Redrive 5")
    tab.see("0 of 5 redriven, 5 kept because the filter rejects them")
    redrive_all(tab, 0)
    tab.answer("Redrive 25")
    tab.see("20 of 25 redriven, 5 kept because the filter rejects them, 5 skipped because")
    delivered = mq.receive("large", max_messages=30)
    assert [each.json()["total"] for each in delivered] == [*range(110, 301, 10)]
    redrive_all(tab, 0)
    tab.see("There are none, except 10 that the filter has kept")


def test_a_limited_redrive_takes_the_next_that_the_filter_has_not_kept(tab, mq, orders):
    mq.redrive("large", [each.seq_number for each in mq.peek("large")[:10:2]])
    redrive_all(tab, 7)
    tab.answer("Redrive 7")
    tab.see("2 of 7 redriven, 5 kept because the filter rejects them, 5 skipped because")
    assert [each.json()["total"] for each in mq.peek("large", state="active")] == [110, 120]


def test_a_redrive_of_ticked_dead_letters_says_how_many_the_filter_has_kept(tab, mq, orders):
    mq.redrive("large", max_messages=4)
    tab.page.get_by_label("Choose all").check()
    tab.click("Redrive 30")
    tab.answer("Redrive 30")
    tab.see("20 of 30 redriven, 6 kept because the filter rejects them, 4 skipped because")


def enqueue(mq, number):
    mq.create_queue("work")
    return [job.id for job in mq.enqueue_batch([mqlite.job("work") for _ in range(number)])]


def fail(mq, number, pause_ms=0):
    for message in mq.receive("work", max_messages=number):
        mq.clock.advance(pause_ms)
        message.reject("Broken")


def ids_of(mq, state):
    return {job.id for job in mq.list_jobs(state=state, limit=200)}


def test_a_delete_leaves_the_jobs_that_fail_after_its_count(tab, mq):
    ids = enqueue(mq, 85)
    fail(mq, 79)
    tab.go("#/jobs?state=failed")
    tab.click("Delete matching")
    tab.see("79 jobs will be deleted")
    ids += enqueue(mq, 6)
    fail(mq, 12)
    tab.fill("Type delete to confirm", "delete")
    tab.answer("Delete 79")
    tab.see("79 deleted")
    assert ids_of(mq, "failed") == {*ids[79:]}


def enter_period(tab, since_ms, until_ms):
    tab.fill("Only if last failed since", tab.page.evaluate(LOCAL_TIME, since_ms))
    tab.fill("Until", tab.page.evaluate(LOCAL_TIME, until_ms))


def test_a_period_is_retried_while_newer_jobs_fail(tab, mq):
    ids, since_ms = enqueue(mq, 3), mq.clock.now()
    fail(mq, 3)
    until_ms = mq.clock.now()
    mq.clock.advance(60_000)
    tab.go("#/jobs?state=failed")
    tab.click("Retry matching")
    newer = enqueue(mq, 1)
    fail(mq, 1)
    enter_period(tab, since_ms, until_ms)
    tab.see("3 jobs will be retried")
    newer += enqueue(mq, 2)
    fail(mq, 2)
    tab.answer("Retry 3")
    tab.see("3 retried")
    assert (ids_of(mq, "queued"), ids_of(mq, "failed")) == ({*ids}, {*newer})


def test_the_times_of_a_failure_group_select_all_of_it(tab, mq):
    ids = enqueue(mq, 19)
    mq.clock.advance(1000 - mq.clock.now() % 1000)
    fail(mq, 18, pause_ms=150)
    [group] = mq.failure_groups()
    fail(mq, 1, pause_ms=1000 - mq.clock.now() % 1000)
    tab.go(f"#/failures/{group.id}")
    tab.click("Retry all")
    enter_period(tab, group.first_at_ms, group.last_at_ms)
    tab.answer("Retry 18")
    tab.see("18 retried")
    assert ids_of(mq, "queued") == {*ids[:18]}


def test_a_time_keeps_the_focus_while_it_passes_through_an_invalid_value(tab, mq):
    mq.clock.advance(3_600_000 - mq.clock.now() % 3_600_000 + 40 * 60_000)
    enqueue(mq, 1)
    fail(mq, 1)
    tab.go("#/jobs?state=failed")
    tab.click("Retry matching")
    enter_period(tab, mq.clock.now() - 600_000, mq.clock.now() - 300_000)
    tab.see("No job that matches")
    until = tab.page.get_by_label("Until", exact=True)
    until.focus()
    for _ in "month", "day", "year", "hour":
        tab.page.keyboard.press("Tab")
    tab.page.keyboard.press("4")
    tab.see("until must not be earlier than since")
    expect(until).to_be_focused()
    tab.page.keyboard.press("5")
    tab.see("1 job will be retried")
    expect(until).to_have_value(tab.page.evaluate(LOCAL_TIME, mq.clock.now() + 300_000))
