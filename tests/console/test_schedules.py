"""Schedules: when they run, and what came of it."""

from __future__ import annotations

from playwright.sync_api import expect

from console.conftest import on_both_stores
from console.tab import Tab
from mqlite.embedded import Embedded
from mqlite.requests.schedules import CreateSchedule
from mqlite.types.schedules import RunJob, ScheduleConfig


@on_both_stores
def test_a_schedule_is_tried_made_and_run(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("reports")
    tab.go("#/schedules")
    tab.see("No schedules")
    tab.click("New schedule")
    tab.fill("Name", "nightly")
    tab.fill("Queue or topic", "reports")
    tab.fill("Cron expression", "0 25 * * *")
    tab.see("'25' is not a valid hour")
    tab.fill("Cron expression", "30 3 * * *")
    tab.fill("Time zone", "Asia/Tokyo")
    tab.see(", 03:30")
    tab.check_looks()
    tab.answer("Create schedule")
    tab.see("No runs yet")
    [made] = mq.list_schedules()
    assert (made.cron, made.timezone) == ("30 3 * * *", "Asia/Tokyo")

    tab.click("Run now")
    tab.answer("Run now")
    tab.see("running")
    tab.click("Run now")
    tab.answer("Run now")
    tab.see("Run it anyway?")
    tab.answer("Run now")
    expect(tab.page.get_by_role("dialog")).to_have_count(0)  # its text has "skipped" too
    tab.see("skipped")
    assert mq.stats("reports").active == 2
    tab.check_looks()

    tab.click("Pause")
    tab.see("None while it is paused.")
    assert mq.list_schedules()[0].paused
    tab.click("Delete")
    tab.page.get_by_label("Type nightly to confirm").fill("nightly")
    tab.answer("Delete schedule")
    tab.see("No schedules")
    assert mq.list_schedules() == []


@on_both_stores
def test_a_conflicting_edit_shows_what_has_changed(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("reports")
    mq.create_schedule("nightly", queue="reports", cron="0 3 * * *", body=b"\xff", reply_to="me")
    tab.go("#/schedules/reports/nightly")
    tab.click("Edit")
    tab.fill("Cron expression", "0 5 * * *")
    mq.update_schedule("nightly", cron="0 4 * * *", body=b"\xff", reply_to="me", subject="theirs")
    tab.answer("Save")
    tab.see('cron is now "0 4 * * *"')
    assert mq.list_schedules()[0].cron == "0 4 * * *"
    tab.answer("Save")
    tab.see("Saved")
    [saved] = mq.list_schedules()
    assert (saved.cron, saved.version) == ("0 5 * * *", 3)
    assert (saved.message.body, saved.message.reply_to) == (b"\xff", "me")


@on_both_stores
def test_a_schedule_is_resumed(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("reports")
    mq.create_schedule("nightly", queue="reports", cron="0 3 * * *", body="x")
    mq.pause_schedule("nightly")
    tab.go("#/schedules/reports/nightly")
    tab.click("Resume")
    tab.see("Resumed")
    assert not mq.list_schedules()[0].paused


def test_the_list_shows_the_last_run(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("reports")
    for name in "idle", "nightly":
        schedule = ScheduleConfig(name=name, cron="0 3 29 2 *", job=RunJob())
        mq.do(CreateSchedule(queue="reports", schedule=schedule))
    mq.run_schedule("nightly")
    mq.receive("reports")[0].reject("Gone")
    tab.go("#/schedules")
    expect(tab.page.locator("tbody tr", has_text="idle")).to_contain_text("never")
    expect(tab.page.locator("tbody tr", has_text="nightly")).to_contain_text("failed")
