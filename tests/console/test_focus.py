"""The keyboard focus stays in the page when an action removes its own button."""

from playwright.sync_api import expect

import mqlite


def test_the_focus_stays_after_an_action(tab, mq):
    mq.create_queue("q")
    mq.enqueue("q", id="j", subject="page")
    mq.enqueue("q", limit=mqlite.limit("api", rate=60))
    mq.pause_task("page")
    focused = tab.page.locator("main:focus-within")

    tab.go("#/tasks")
    tab.click("Resume page")
    tab.answer("Resume")
    expect(tab.page.get_by_role("button", name="Pause page")).to_be_visible()
    expect(focused).to_have_count(1)

    tab.go("#/limits")
    tab.click("Override api")
    tab.fill("Rate", "5")
    tab.answer("Override")
    expect(tab.page.get_by_role("button", name="Reset api")).to_be_visible()
    expect(focused).to_have_count(1)

    tab.go("#/jobs/j")
    tab.click("Cancel job")
    tab.answer("Cancel job")
    expect(tab.page.get_by_role("button", name="Cancel job")).to_have_count(0)
    expect(focused).to_have_count(1)
