"""A page says why something has failed or was left out, and links to what belongs to it."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

import mqlite
from console.tab import Tab
from console.test_steps import held
from mqlite import testing
from mqlite.requests.resumable import Park
from support import patience
from support.redrives import fail_all

FAILING = "body_json.total > 100"


def work(app):
    # Playwright's event loop runs in this thread.
    patience.start(lambda: testing.work(app)).result(patience.PATIENCE_S)


def fact(tab, name):
    return tab.page.locator("dl.facts > div", has=tab.page.get_by_text(name, exact=True)).locator(
        "dd"
    )


def test_searches_and_bulk_actions_show_the_error_of_their_filter(tab, mq):
    mq.create_topic("orders", retain="1d")
    mq.subscribe("orders", "review")
    for total in "500", 500:
        mq.publish("orders", json={"total": total})
    tab.go(f"#/topics/orders?events={FAILING}")
    tab.see("string > int")
    tab.go(f"#/queues/review?by=filter&for={FAILING}")
    tab.see("Examined 2 messages")
    tab.see("string > int")
    tab.click("Delete matching")
    expect(tab.page.get_by_role("dialog")).to_contain_text(
        re.compile("1 message will.*string > int")
    )


def test_the_dead_letter_of_a_failed_filter_leads_to_that_filter(tab, mq):
    mq.subscribe("orders", "review", expr=FAILING)
    mq.publish("orders", json={"total": "500"})
    tab.go("#/queues/review/1")
    tab.see(FAILING)
    tab.click("Edit it in orders")
    tab.click(FAILING)
    tab.see("Filter of review")


def test_a_run_of_a_schedule_leads_to_its_job_and_interval(chromium):
    app = mqlite.App()

    @app.task(name="report", every="1h")
    def report() -> None:
        pass

    with (
        testing.open_app(app) as mq,
        mq.serving(tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        work(app)
        testing.later(app, "1h")
        work(app)
        [schedule] = mq.list_schedules()
        tab.go(f"#/schedules/{schedule.queue}/{schedule.name}")
        tab.page.get_by_role("region", name="Runs", exact=True).get_by_role("link").click()
        interval = tab.see("Interval").locator("..")
        tab.click("UTC")
        expect(interval).to_have_text(re.compile(r"Interval [\d :-]+ UTC to [\d :-]+ UTC"))


def test_a_failed_job_and_its_failure_handler_link_to_each_other(chromium):
    app = mqlite.App(retries=0)

    @app.task(name="alert")
    def alert(job: mqlite.Job) -> None:
        pass

    @app.task(name="pay", on_failure=alert)
    def pay() -> None:
        raise ValueError("declined")

    with (
        testing.open_app(app) as mq,
        mq.serving(tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        ids = [pay.enqueue().id for _ in range(2)]
        work(app)
        for id_ in ids:
            tab.go(f"#/jobs/{id_}")
            expect(tab.page.locator(".identity")).to_contain_text(id_)
            fact(tab, "On failure").get_by_role("link").click()
            expect(fact(tab, "Handles the failure of")).to_have_text(id_)


def test_a_failed_parent_asks_for_its_own_retry_after_its_childs(chromium):
    app, runs = mqlite.App(retries=0), []

    @app.task
    def child() -> None:
        runs.append(1)
        if len(runs) == 1:
            raise ValueError("down")

    @app.task
    def parent() -> None:
        mqlite.current_task().gather("children", [child.job()])

    with (
        testing.open_app(app) as mq,
        mq.serving(tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        id_ = parent.enqueue().id
        work(app)
        tab.go(f"#/jobs/{id_}")
        tab.see("The child that failed")
        expect(tab.page.get_by_text("its own retry")).to_have_count(0)
        [failed] = [job for job in mq.list_jobs() if job.parent_id]
        mq.retry_job(failed.id)
        work(app)
        tab.renew()
        tab.see("only after its own retry")


@pytest.mark.parametrize(
    ("address", "row", "button"),
    [("#/jobs", "job", "Retry 1 job"), ("#/queues/orders", 1, "Retry")],
)
def test_a_job_without_its_dead_letter_says_why_it_is_not_retried(tab, mq, address, row, button):
    mq.create_queue("orders")
    mq.enqueue("orders", id="job")
    fail_all(mq, "orders")
    tab.go(address)
    tab.page.get_by_label(f"Choose {row}", exact=True).check()
    tab.click(button)
    mq.purge("orders")
    tab.answer(button)
    tab.see("1 job that can no longer be retried")
    expect(tab.page.get_by_text("had changed meanwhile")).to_have_count(0)
    tab.go("#/jobs/job")
    tab.see("its dead letter is gone")


def test_a_recovered_job_has_as_many_attempts_on_its_page_as_in_the_list(tab, mq):
    mq.create_queue("orders", max_delivery_count=3)
    mq.enqueue("orders", id="job")
    mq.receive("orders")[0].abandon(error="down")
    mq.do(Park(**held(mq), kind="wait", name="approved"))
    tab.go("#/jobs")
    expect(tab.page.locator("tbody td").last).to_have_text("1")
    tab.go("#/jobs/job")
    expect(fact(tab, "Attempts")).to_have_text("1 of 3")
