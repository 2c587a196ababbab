"""Pages and forms say what went wrong, what they leave out, and where to go next."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import expect

import mqlite
from console.conftest import ADMINISTRATOR


def test_a_filter_that_no_bulk_action_takes_is_named(tab, mq):
    mq.create_queue("work")
    mq.enqueue("work")
    tab.go("#/jobs?queue=work&without_parent=1")
    tab.see('cannot use the filter "Without a parent"')
    expect(tab.page.get_by_role("button", name="Delete matching")).to_have_count(0)


def test_an_update_starts_from_the_arguments_and_can_remove_one(tab, mq):
    mq.create_queue("work")
    kwargs = {"order": 2**60 + 1, "language": "en", "copy_to": "ada"}
    mq.enqueue("work", json={"kwargs": kwargs}, id="mail")
    tab.go("#/jobs/mail")
    tab.click("Update job")
    shown = tab.page.get_by_label("Arguments to replace").input_value()
    assert json.loads(shown) == kwargs
    tab.fill("Arguments to replace", shown.replace('"en"', '"de"'))
    tab.fill("Arguments to remove", "copy_to")
    with tab.page.expect_request("**/UpdateJob") as sent:
        tab.answer("Update")
    tab.see("Updated")
    assert sent.value.post_data_json["kwargs"] == {"language": "de"}
    assert mq.peek("work")[0].json() == {"kwargs": {"order": 2**60 + 1, "language": "de"}}


def test_a_topic_counts_its_scheduled_and_deferred_messages(tab, mq):
    mq.subscribe("orders", "billing")
    mq.publish("orders", "now")
    mq.receive("billing")[0].defer()
    for _ in range(2):
        mq.publish("orders", "later", delay="1h")
    tab.go("#/topics/orders")
    tab.see("0 queued, 2 scheduled, 1 deferred")
    expect(tab.page.locator(".figure")).to_contain_text(["Scheduled2", "Deferred1"])


def test_a_subscriptions_page_shows_its_lifetime(tab, mq):
    mq.subscribe("orders", "guest", lifetime="150m")
    tab.go("#/queues/guest")
    tab.see("It expires in 2 h")


def test_a_limited_or_paused_job_links_to_its_limit_or_task(tab, mq):
    mq.create_queue("work")
    for id_ in "running", "limited":
        mq.enqueue("work", id=id_, limit=mqlite.Limit("api", concurrency=1))
    mq.set_limit("other", concurrency=1)
    mq.enqueue("work", id="paused", subject="mail")
    mq.pause_task("mail")
    tab.go("#/jobs/limited")
    tab.click("api")
    expect(tab.page.get_by_label("Override api")).to_be_visible()
    expect(tab.page.get_by_label("Override other")).to_have_count(0)
    tab.go("#/jobs/paused")
    tab.click("task")
    expect(tab.page.get_by_label("Resume mail").first).to_be_visible()


def test_a_copy_says_what_it_does_not_take_along(tab, mq):
    mq.create_queue("orders")
    tab.go(f"#/queues/orders/{mq.send('orders', 'x', message_id='a', ttl='1h')}")
    tab.click("Send a copy")
    tab.see("does not get the original's id, time to live or due time")


def test_a_token_in_curly_quotes_is_not_a_network_failure(guarded):
    guarded.fill("Token", f"\u201c{ADMINISTRATOR}\u201d")
    guarded.click("Sign in")
    guarded.see("such as a curly quote")


def test_a_new_queues_name_is_trimmed(tab, mq):
    tab.go("#/queues")
    tab.click("New queue")
    tab.fill("Name", "orders ")
    tab.answer("Create")
    tab.see("was created")
    assert [each.name for each in mq.list_queues()] == ["orders"]


def test_a_schedules_error_is_at_its_field_until_that_is_corrected(tab, mq):
    mq.create_queue("orders")
    tab.go("#/schedules")
    tab.click("New schedule")
    tab.fill("Name", "nightly")
    tab.fill("Queue or topic", "orders")
    invalid = tab.page.locator("[aria-invalid=true]")
    for label, wrong, right in (
        ("Time zone", "Berlin", "UTC"),
        ("Cron expression", "x", "0 3 * * *"),
    ):
        tab.fill(label, wrong)
        tab.answer("Create schedule")
        expect(invalid).to_have_value(wrong)
        tab.fill(label, right)
        expect(invalid).to_have_count(0)


@pytest.mark.parametrize(
    ("label", "text", "error"),
    [
        ("Properties", '{"shop": 7}', "values are in double quotes"),
        ("Time to live", "-1", "must be 0, or a duration"),
        ("Time to live", "99999999999999d", "must be a duration such as"),
    ],
)
def test_an_invalid_message_is_explained_in_the_forms_words(tab, mq, label, text, error):
    mq.create_queue("orders")
    tab.go("#/queues/orders")
    tab.click("Send")
    tab.fill("Body", "{}")
    tab.fill(label, text)
    tab.answer("Send")
    expect(tab.page.get_by_label(label, exact=True)).to_have_attribute("aria-invalid", "true")
    tab.see(error)
