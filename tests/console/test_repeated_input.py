"""A double click or a held key acts once, and never confirms what appears next."""

import pytest
from playwright.sync_api import expect


def click_again(tab, button):
    """Sends the second click of a double click."""
    button.hover()
    tab.page.mouse.down(click_count=2)
    tab.page.mouse.up(click_count=2)


def hold_enter(tab, button):
    tab.page.evaluate("document.activeElement.blur()")
    tab.page.keyboard.down("Enter")
    button.focus()
    tab.page.keyboard.down("Enter")  # A key that is already down repeats.
    tab.page.keyboard.up("Enter")


def record_requests(tab, method):
    requests = []
    tab.page.on("request", lambda each: each.url.endswith(method) and requests.append(each))
    return requests


@pytest.mark.parametrize("repeat", [click_again, hold_enter])
def test_a_pause_is_not_resumed(tab, mq, repeat):
    mq.subscribe("orders", "billing")
    tab.go("#/topics/orders")
    resumes = record_requests(tab, "ResumeTopic")
    tab.click("Pause")
    repeat(tab, tab.page.get_by_role("button", name="Resume", exact=True))
    tab.click("Publish")
    tab.see("Publish to orders")
    assert (resumes, mq.list_topics()[0].paused) == ([], True)


@pytest.mark.parametrize("repeat", [click_again, hold_enter])
def test_the_next_dialog_is_not_confirmed(tab, mq, repeat):
    mq.create_queue("reports")
    mq.create_schedule("nightly", queue="reports", cron="0 3 29 2 *")
    mq.run_schedule("nightly")
    tab.go("#/schedules/reports/nightly")
    runs = record_requests(tab, "RunSchedule")
    tab.click("Run now")
    tab.answer("Run now")
    tab.see("Run it anyway?")
    repeat(tab, tab.page.get_by_role("dialog").get_by_role("button", name="Run now"))
    tab.answer("Cancel")
    expect(tab.page.get_by_role("dialog")).to_have_count(0)
    assert (len(runs), mq.stats("reports").total) == (1, 1)
