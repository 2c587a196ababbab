"""The console sets `block_on_dead_letter`, and shows the groups that wait."""

from __future__ import annotations

from playwright.sync_api import expect

from console.conftest import on_both_stores, on_file_and_postgres
from console.tab import Tab
from console.test_queue import HOSTILE
from mqlite.embedded import Embedded


@on_both_stores
def test_a_blocked_group_is_shown_and_released(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    tab.go("#/queues/orders")
    tab.click("Settings")
    tab.page.get_by_role("dialog").locator("summary").first.click()
    tab.page.get_by_label("A dead letter keeps its group waiting").check()
    tab.click("Save")
    tab.see("Saved")
    for group in ("customer 7", HOSTILE):
        for text in ("placed", "paid", "canceled"):
            mq.send("orders", text, group_id=group)
        mq.receive("orders")[0].reject()

    tab.go("#/")
    tab.see("2 groups blocked")
    tab.go("#/queues/orders")
    tab.see("2 groups with 4 messages will wait")
    tab.see("2 waiting for dead letter 1")
    tab.see("blocked by dead letter 4")
    tab.check_looks()
    tab.page.get_by_role("link", name="dead letter 1").first.click()
    tab.see("blocks 2 messages")
    tab.click("Purge")
    tab.page.get_by_role("dialog").get_by_role("button", name="Purge").click()
    tab.see("1 purged")
    assert [message.text for message in mq.receive("orders", max_messages=9)] == ["paid"]


@on_file_and_postgres
def test_a_job_behind_its_group_links_to_the_job_that_comes_first(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("work")
    mq.enqueue("work", id="first", group_id="<b>7")
    mq.receive("work")[0].abandon(delay="3d")
    mq.send_batch("work", ["between"] * 150)
    mq.enqueue("work", id="second", group_id="<b>7")
    mq.enqueue("work", id="free")
    for address in "#/jobs?state=queued", "#/jobs/second":
        tab.go(address)
        status = tab.page.locator("main p", has_text="waits in the group")
        expect(status).to_contain_text("waits in the group <b>7 behind job first")
        expect(tab.page.get_by_text("waits for a worker")).to_have_count(int("?" in address))
        status.get_by_role("link", name="first").click()
        expect(tab.page.get_by_role("heading", level=1)).to_have_text("first")
