"""Jobs: the list, one of them with its workflow, and their messages."""

from __future__ import annotations

from playwright.sync_api import expect

import mqlite
from console.conftest import on_both_stores, serving
from console.tab import Tab
from mqlite.embedded import Embedded

LOCAL_TIME = (
    "(ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60000).toISOString().slice(0, 16)"
)


def book(mq: Embedded) -> None:
    """A workflow: fetch, then text and cover side by side, then bind."""
    mq.create_queue("books", lock_duration="1h")
    fetch, text, cover, bind = (
        mqlite.job("books", id=name, subject=name.title())
        for name in ("fetch", "text", "cover", "bind")
    )
    mq.enqueue_batch(mqlite.chain(fetch, [text, cover], bind))


def offers(tab: Tab, *buttons: str) -> None:
    expect(tab.page.locator(".heading button")).to_have_text([*buttons])


def test_the_list_is_filtered_and_paged_by_its_url(tab: Tab, mq: Embedded) -> None:
    tab.click("Jobs")
    tab.see("No jobs")
    book(mq)
    mq.create_queue("hooks")
    limit = mqlite.limit("a host", concurrency=1)
    mq.enqueue_batch(mqlite.job("hooks", limit=limit) for _ in range(50))
    rows = tab.page.locator("tbody tr")
    tab.renew()
    tab.see("waits for the limit a host")
    tab.click("Next page")
    expect(rows).to_have_count(4)
    tab.check_looks()
    tab.click("queued2")
    expect(rows).to_have_count(2)
    tab.fill("Search for", "hooks")
    tab.click("Search")
    expect(tab.page).to_have_url(f"{tab.url}/ui/#/jobs?state=queued&queue=hooks")
    tab.page.reload()
    expect(rows).to_have_count(1)
    tab.click("All50")
    expect(rows).to_have_count(50)
    expect(tab.page.get_by_text("Next page")).to_have_count(0)

    tab.go("#/jobs?state=lost")
    tab.see("state must be")
    tab.fill("Search for", "bind")
    tab.click("Search")
    tab.click("List its jobs")
    expect(rows).to_have_count(4)
    tab.go("#/jobs/nobody")
    tab.see("There is no such job")


@on_both_stores
def test_a_workflow_goes_on_until_it_is_canceled(tab: Tab, mq: Embedded) -> None:
    book(mq)
    mq.receive("books")[0].complete(result={"isbn": 2**53 + 1})
    mq.receive("books")[0].report_progress(0.25, "chapter 2")
    tab.go("#/jobs/fetch")
    tab.see('"isbn": 9007199254740993')
    offers(tab, "Rerun")
    steps = tab.page.locator(".gantt li")
    expect(steps).to_contain_text(["Fetch", "25 % · chapter 2", "waits for 2 jobs"])
    expect(tab.page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "25")
    tab.check_looks()

    tab.click("Text")
    tab.click("Cancel job")
    tab.see("Every job that depends on it is canceled, too.")
    tab.fill("Reason", "out of print")
    tab.check_looks()
    tab.answer("Cancel job")
    tab.see("comes after Text, which was canceled")
    offers(tab, "Rerun")
    assert mq.get_job("text").error == "out of print"


@on_both_stores
def test_canceling_a_completed_job_is_reported_as_too_late(tab: Tab, mq: Embedded) -> None:
    book(mq)
    tab.go("#/jobs/fetch")
    tab.click("Cancel job")
    mq.receive("books")[0].complete(result=False)
    tab.answer("Cancel job")
    tab.see("Too late: it has already completed")
    expect(tab.page.locator("pre")).to_have_text("false")


@on_both_stores
def test_a_job_fails_and_is_retried_with_its_canceled_steps(tab: Tab, mq: Embedded) -> None:
    book(mq)
    mq.receive("books")[0].abandon(error="no answer", delay="1h")
    tab.go("#/jobs/fetch")
    tab.see("will be retried")
    tab.see("no answer")
    offers(tab, "Deliver now", "Cancel job")
    tab.click("Deliver now")
    tab.answer("Deliver now")
    tab.see("1 due now")
    mq.receive("books")[0].reject("Gone", "404\nfrom the publisher")
    mq.pause_queue("books")
    tab.page.reload()  # so that no passing notice covers what is checked
    tab.see("from the publisher")
    tab.see("comes after Fetch, which has failed")
    offers(tab, "Retry", "Rerun")
    tab.check_looks()
    tab.click("Retry")
    tab.see("The steps that its failure canceled are restored")
    tab.answer("Retry")
    tab.see("Retried, 3 steps restored")
    tab.see("the queue is paused")
    assert mq.get_job("bind").state == "blocked"


@on_both_stores
def test_the_message_of_a_failed_job_is_called_failed_and_retried(tab: Tab, mq: Embedded) -> None:
    book(mq)
    [message] = mq.receive("books")
    message.reject("Broken")
    tab.go(f"#/queues/books/{message.seq_number}")
    expect(tab.page.locator("main .badge").first).to_have_text("failed")
    offers(tab, "Retry", "Purge", "Send a copy")
    tab.click("Retry")
    tab.answer("Retry")
    tab.see("1 retried")
    assert mq.list_jobs(state="canceled") == []


def test_a_bulk_retry_can_be_limited_to_the_failures_of_a_period(chromium) -> None:
    with (
        mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq,
        serving(mq, tokens="off") as url,
        Tab.opened(chromium, url) as tab,
    ):
        retry_the_second_of_three_days(tab, mq)


def retry_the_second_of_three_days(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("hooks")
    jobs, days = [], []
    for _ in range(3):
        days.append(tab.page.evaluate(LOCAL_TIME, mq.clock.advance(86_400_000) - 60_000))
        jobs.append(mq.enqueue("hooks"))
        mq.receive("hooks")[0].reject("Gone")
    tab.go("#/jobs?state=failed")
    tab.click("Retry matching")
    tab.see("3 jobs will be retried")
    tab.fill("Until", days[2])
    tab.see("since must be given")
    tab.fill("Only if last failed since", days[1])
    tab.see("1 job will be retried")
    tab.check_looks()
    tab.answer("Retry 1")
    tab.see("1 retried")
    assert [mq.get_job(job).state for job in jobs] == ["failed", "queued", "failed"]


@on_both_stores
def test_a_bulk_retry_says_what_stays_canceled_or_restores_it(tab: Tab, mq: Embedded) -> None:
    book(mq)
    mq.receive("books")[0].reject("Gone")
    tab.go("#/jobs?state=failed")
    tab.click("Retry matching")
    tab.answer("Retry 1")
    tab.see("1 retried, 3 steps restored")
    mq.receive("books")[0].reject("Gone")
    tab.renew()
    tab.click("Retry matching")
    tab.page.get_by_label("Also restore the 3 steps").uncheck()
    tab.answer("Retry 1")
    tab.see("1 retried, 3 steps still canceled")
    tab.go("#/jobs/text")
    tab.click("Retry")
    tab.answer("Retry")
    tab.see("waits for 1 job")


def test_the_list_has_counts_and_arguments_and_keeps_the_end_of_a_name(
    tab: Tab, mq: Embedded
) -> None:
    mq.create_queue("q")
    name = "acme.tasks.fulfillment.warehouse.europe.orders.confirm"
    for order in 7, 2**53 + 1:
        mq.enqueue("q", json={"kwargs": {"order": order, "note": "<b>"}}, subject=name)
    mq.receive("q")[0].complete()
    mq.send("q", "no job", subject=name)
    tab.go("#/jobs")
    for text in "All2", "queued1", "completed1", "failed0":
        expect(tab.page.get_by_role("link", name=text, exact=True)).to_be_visible()
    tab.see('{"order":9007199254740993,"note":"<b>"}')
    cell = tab.page.get_by_title(name).first
    outer, inner = cell.bounding_box(), cell.locator("a").bounding_box()
    assert inner["x"] < outer["x"]
    assert inner["x"] + inner["width"] <= outer["x"] + outer["width"] + 1
    tab.fill("Search for", '"order":7,')
    tab.click("In arguments")
    expect(tab.page.locator("tbody tr")).to_have_count(1)
    tab.see("completed")
    expect(tab.page.get_by_text("Delete matching")).to_have_count(0)
    tab.check_looks()


def test_a_message_that_its_job_holds_cannot_be_received(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("q", lock_duration="1h")
    limit = mqlite.limit("k", concurrency=1)
    mq.enqueue("q", id="deferred", limit=limit)
    mq.enqueue("q", id="limited", limit=limit)
    mq.enqueue("q", id="blocked", after="limited")
    mq.receive("q")[0].defer()
    for job_id, why, more in (
        ("deferred", "deferred until", ["Receive"]),
        ("limited", "its job waits for a slot under its limit", []),
        ("blocked", "its job waits for other jobs", []),
    ):
        tab.go(f"#/jobs/{job_id}")
        tab.click(str(mq.get_job(job_id).seq_number))
        tab.see(why)
        offers(tab, *more, "Cancel", "Send a copy")
        tab.click(job_id)
        offers(tab, "Cancel job")
    tab.go("#/queues/q")
    tab.see("its job waits for other jobs")
    tab.check_looks()


def test_a_body_that_a_debounce_replaces(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("q")
    tab.go("#/queues/q/1")
    for draft in ("first draft", "second draft"):
        mq.enqueue("q", draft, unique="u", debounce="1h")
        tab.renew()
        tab.see(draft)


def test_a_time_beyond_the_calendar_breaks_no_list(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("q")
    mq.enqueue_batch([mqlite.OutJob(id="far", queue="q", scheduled_at_ms=2**60)])
    tab.go("#/jobs")
    tab.see("due in")


def test_a_large_workflow_shows_only_selected_steps(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("q", lock_duration="1h")
    group = [mqlite.job("q", id=f"page {n}", priority=int(n == 500)) for n in range(1001)]
    mq.enqueue_batch(mqlite.chain(group, mqlite.job("q", id="last")))
    mq.receive("q")
    tab.go("#/jobs/page%200")
    tab.see("Only its newest 1,000 jobs")
    shown = [f"page {n}" for n in (0, 500, 2, 3, 4, 5)]
    expect(tab.page.locator(".gantt .title a")).to_have_text([*shown, "last"])
    tab.click("last")
    tab.see("and 998 more")
    tab.check_looks()


def test_a_hidden_body_is_shown_only_on_request(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("logins")
    job = mq.enqueue("logins", json="swordfish", keep_arguments=False)
    pages = {
        f"queues/logins/{job.seq_number}": "Show body",
        "queues/logins": "(hidden)",
        f"jobs/{job.id}": "Show body",
    }
    for path, text in pages.items():
        tab.page.goto(f"{tab.url}/ui/#/{path}")
        tab.see(text)
        assert "swordfish" not in tab.page.content()
    tab.click("Show body")
    tab.see("swordfish")
