"""The pages and dialogs of what code declares."""

import mqlite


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
