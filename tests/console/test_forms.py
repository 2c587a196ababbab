"""A form stores what was typed, once, and says what has become of it."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

import mqlite
from console.conftest import ADMINISTRATOR, on_both_stores
from support.redrives import fail_all


def lose_a_response(tab, method):
    tab.page.route(f"**/*/{method}", lambda route: (route.fetch(), route.abort()), times=1)


def test_a_date_without_its_time_and_an_ambiguous_number_are_refused(tab, mq):
    mq.create_queue("orders")
    tab.go("#/queues/orders")
    tab.click("Send")
    tab.fill("Body", "1")
    for label, text, valid in (
        ("Priority", "Infinity", "0"),
        ("Priority", "10.000", "10"),
        ("Time to live", "10.000s", "1.5h"),
    ):
        tab.fill(label, text)
        tab.answer("Send")
        expect(tab.page.get_by_label(label)).to_have_attribute("aria-invalid", "true")
        tab.fill(label, valid)
    tab.page.get_by_label("Not before").press_sequentially("03032090")
    for _ in range(2):
        tab.answer("Send")
        tab.see("complete date and time")
    assert mq.peek("orders") == []
    tab.fill("Not before", "2090-03-03T12:00")
    tab.answer("Send")
    tab.see("Sent as message")
    assert [(each.state, each.priority) for each in mq.peek("orders")] == [("scheduled", 10)]


@on_both_stores
def test_settings_refuse_zero_and_ask_before_they_delete_dead_letters(tab, mq):
    mq.create_queue("orders")
    mq.send_batch("orders", ["a", "b", "c"])
    fail_all(mq, "orders")
    tab.go("#/queues/orders")
    tab.click("Settings")
    tab.fill("Max deliveries", "0")
    tab.answer("Save")
    tab.see("must be more than 0")
    tab.fill("Max deliveries", "3")
    tab.see("More").click()
    tab.fill("Retry jitter", "0.25")
    for limit, question in ("2", "delete 1 dead letter "), ("1", "delete 2 dead letters"):
        tab.fill("Dead letters, count", limit)
        tab.answer("Save")
        tab.see(question)
        assert mq.list_queues()[0].config.dlq_max_count == 0
    tab.check_looks()
    tab.answer("Save")
    tab.see("Saved")
    config = mq.list_queues()[0].config
    assert (config.dlq_max_count, config.max_delivery_count, config.retry_jitter) == (1, 3, 0.25)


@on_both_stores
def test_a_rerun_asks_after_a_colleagues_and_survives_a_lost_response(tab, mq):
    mq.create_queue("orders")
    mq.enqueue_batch(mqlite.chain(mqlite.job("orders", id="pay"), mqlite.job("orders")))
    fail_all(mq, "orders")
    tab.go("#/jobs/pay")
    tab.click("Rerun")
    tab.see("The jobs after this one stay canceled")
    mq.rerun_job("pay")
    tab.answer("Rerun")
    tab.see("the job was rerun meanwhile")
    lose_a_response(tab, "RerunJob")
    tab.answer("Rerun")
    tab.see("cannot be reached")
    tab.answer("Rerun")
    tab.see("had already enqueued")
    assert len(mq.get_job("pay").reruns) == 2


def test_a_lost_response_makes_no_second_key(guarded, mq):
    guarded.go("#/keys")
    guarded.fill("Token", ADMINISTRATOR)
    guarded.click("Sign in")
    guarded.click("New key")
    guarded.fill("Name", "shop")
    lose_a_response(guarded, "CreateKey")
    for text in "cannot be reached", "Revoke that key":
        guarded.answer("Create key")
        guarded.see(text)
    assert len(mq.list_keys().keys) == 1


@on_both_stores
def test_a_duplicate_is_not_reported_as_sent(tab, mq):
    mq.create_queue("orders", dedup_window="1h")
    tab.go("#/queues/orders")
    for text in "Sent as message", "Dropped as a duplicate", "has already left the queue":
        if "left" in text:
            mq.receive("orders")[0].complete()
        tab.click("Send")
        tab.fill("Body", "1")
        tab.answer("Send")
        tab.see(text)


@on_both_stores
def test_an_updated_job_shows_its_new_arguments(tab, mq):
    mq.create_queue("orders")
    mq.enqueue("orders", json={"kwargs": {"language": "english"}}, id="pay")
    fail_all(mq, "orders")
    tab.go("#/jobs/pay")
    tab.see("english")
    tab.click("Update job")
    tab.fill("Arguments to replace", '{"language": "german"}')
    tab.answer("Update")
    tab.see("Updated")
    expect(tab.page.get_by_role("main")).to_contain_text("german")
    expect(tab.page.get_by_role("main")).not_to_contain_text("english")


@pytest.mark.parametrize(
    ("mode", "hint", "hour"), [("utc", "In UTC.", 10), ("local", "In your local time.", 15)]
)
def test_a_time_is_entered_in_the_zone_that_the_console_shows(tab, mq, mode, hint, hour):
    session = tab.page.context.new_cdp_session(tab.page)
    session.send("Emulation.setTimezoneOverride", {"timezoneId": "America/New_York"})
    tab.page.evaluate("(mode) => localStorage.setItem('mqlite.times', mode)", mode)
    mq.create_queue("orders")
    tab.go("#/queues/orders")
    tab.click("Send")
    tab.see(hint)
    tab.fill("Body", "1")
    tab.fill("Not before", "2090-01-03T10:00")
    tab.answer("Send")
    tab.see("Sent as message")
    [message] = mq.peek("orders")
    assert message.visible_at_ms == datetime(2090, 1, 3, hour, tzinfo=UTC).timestamp() * 1000
