"""The pages and dialogs of what code declares."""

from playwright.sync_api import expect

import mqlite
from console.conftest import on_file_and_postgres


def test_a_subscription_shows_how_it_differs_from_its_code(tab, mq):
    workers = mqlite.Workers()
    workers.subscriber("orders", "billing", expr="subject == '<b>'", lock_duration="1m")(print)
    workers.prepare(mq)
    mq.subscribe("orders", "billing", expr="")
    mq.update_queue("billing", lock_duration="5m")
    tab.go("#/queues/billing")
    tab.see("Filter: everything; the code has subject == '<b>'")
    tab.see("Lock duration: 5m; the code has 1m")
    tab.check_looks()
    tab.click("Settings")
    tab.see("Code declares this subscription.")
    tab.answer("Cancel")
    tab.go("#/topics/orders")
    tab.page.get_by_title("Edit the filter").click()
    tab.see("Code declares this subscription.")


def test_a_schedule_shows_an_edit_as_a_difference_from_its_code(tab, mq):
    app = mqlite.App(mq)
    app.task(lambda: None, name="nightly", cron="0 2 * * *")
    app.prepare()
    tab.go("#/schedules/default/nightly")
    tab.click("Edit")
    tab.see("Code declares this schedule.")
    tab.check_looks()
    tab.fill("Cron expression", "0 4 * * *")
    tab.answer("Save")
    notice = tab.see("Cron expression: 0 4 * * *; the code has 0 2 * * *")
    assert notice.locator("..").get_by_role("listitem").count() == 1
    tab.check_looks()
    app.prepare()
    assert mq.list_schedules()[0].cron == "0 4 * * *"


def declare_nightly(mq):
    app = mqlite.App(mq)
    app.task(lambda: None, name="nightly", cron="0 2 * * *")
    app.prepare()


@on_file_and_postgres
def test_a_declared_schedule_is_not_renamed_and_returns_after_a_delete(tab, mq):
    declare_nightly(mq)
    tab.go("#/schedules/default/nightly")
    tab.click("Edit")
    tab.fill("Name", "renamed")
    tab.answer("Save")
    tab.see("because code declares schedule 'nightly'")
    declare_nightly(mq)
    assert [each.name for each in mq.list_schedules()] == ["nightly"]
    tab.answer("Cancel")
    tab.click("Delete")
    tab.see("next start creates it again")
    tab.fill("Type nightly to confirm", "nightly")
    tab.answer("Delete schedule")
    tab.see("No schedules")
    declare_nightly(mq)
    assert [each.name for each in mq.list_schedules()] == ["nightly"]


def test_the_list_marks_a_schedule_that_differs_from_its_code(tab, mq):
    declare_nightly(mq)
    mq.create_schedule("manual", queue="default", cron="0 3 * * *")
    tab.go("#/schedules")
    tab.see("manual")
    marked = tab.page.get_by_role("row").filter(has_text="differs from its code")
    expect(marked).to_have_count(0)
    tab.click("nightly")
    tab.click("Edit")
    tab.fill("Cron expression", "0 4 * * *")
    tab.answer("Save")
    tab.see("Saved")
    tab.go("#/schedules")
    expect(marked).to_contain_text(["nightly"])
