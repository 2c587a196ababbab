"""The page of a job that saves its place: its steps, its children and what it waits for."""

from __future__ import annotations

import json

import msgspec
from playwright.sync_api import Locator, expect

import mqlite
from console.conftest import on_both_stores
from console.tab import Tab
from mqlite.embedded import Embedded
from mqlite.requests.resumable import Gather, Park, SaveCheckpoint, SaveStepErrors


def held(mq: Embedded) -> dict:
    [message] = mq.receive("orders")
    return {"queue": "orders", "seq_number": message.seq_number, "lock_token": message.lock_token}


def bar(tab: Tab, label: str) -> Locator:
    """Returns the bars of the timeline whose names begin with these parts."""
    return tab.page.locator(
        f"button.track[aria-label^={json.dumps(label + ',', ensure_ascii=False)}]"
    )


@on_both_stores
def test_a_job_shows_its_steps_its_children_and_what_it_waits_for(tab: Tab, mq: Embedded) -> None:
    for queue in "orders", "labels":
        mq.create_queue(queue, lock_duration="1h")
    mq.enqueue("orders", id="order", subject="fulfill")
    lease = held(mq)
    mq.do(SaveCheckpoint(**lease, kind="step", name="<b>charge", value={"id": 2**53 + 1}))
    mq.do(
        SaveStepErrors(**lease, errors={0: {"warnings": {"a cause": "step '<i>card' ran again"}}})
    )
    labels = [mqlite.job("labels", id=f"parcel {n}") for n in range(21)]
    mq.do(Gather(**lease, name="labels", jobs=labels))
    mq.receive("labels")[0].complete(result="printed")
    tab.go("#/jobs/order")
    tab.see("waits for 20 of the 21 jobs in labels")
    tab.see("<b>charge")
    tab.see("step '<i>card' ran again")
    bar(tab, "<b>charge").click()
    tab.see('{"id":9007199254740993}')
    bar(tab, "parcel 0").click()
    tab.see('"printed"')
    tab.click("Next children")
    children = tab.page.get_by_role("link", name="parcel")
    expect(children).to_have_count(1)
    expect(children).to_contain_text("parcel 20")
    tab.check_looks()

    for label in mq.receive("labels", max_messages=20):
        label.complete()
    mq.do(Park(**held(mq), kind="wait", name="approved"))
    tab.renew()
    tab.see("waits for the signal approved")
    tab.go("#/jobs?state=blocked")
    tab.see("waits for approved")
    mq.signal_job("order", "approved", "yes")
    mq.maintain()
    mq.do(Park(**held(mq), kind="sleep", name="cool off", after_ms=3_600_000))
    tab.go("#/jobs/order")
    tab.see("sleeps in cool off")
    bar(tab, "approved").click()
    tab.see('"yes"')
    expect(tab.page.locator(".heading button")).to_have_text(["Send signal", "Cancel job"])


def test_a_job_opens_with_the_largest_steps_and_result(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders", lock_duration="1h")
    mq.enqueue("orders", id="order")
    [message] = mq.receive("orders")
    lease = {"queue": "orders", "seq_number": message.seq_number, "lock_token": message.lock_token}
    for n in range(5):
        rows = [f"first row of page {n}", *[{"line": 1, "text": "word"}] * 41_000]
        mq.do(SaveCheckpoint(**lease, kind="step", name=f"page {n}", value=rows))
    message.complete(result="the summary ".ljust(2**20 - 2, "x"))
    tab.go("#/jobs/order")
    tab.see("the summary")
    bar(tab, "page 0").click()
    tab.see("first row of page 0")
    tab.click("Next steps")  # A response has at most three such steps.
    bar(tab, "page 4").click()
    tab.see("first row of page 4")


@on_both_stores
def test_the_retry_buttons_repair_a_parent_in_its_backoff(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders", lock_duration="1h")
    mq.enqueue("orders", id="order", subject="fulfill")
    for page, button, confirm in (
        ("jobs/order", "Retry", "Retry"),
        ("jobs?state=scheduled", "Retry matching", "Retry 1"),
    ):
        mq.do(
            Gather(**held(mq), name="labels", jobs=[mqlite.job("orders", id="label", priority=-1)])
        )
        mq.receive("orders")[0].reject("Jammed")
        lease = held(mq)
        mq.do(
            SaveCheckpoint(
                **lease,
                kind="gather",
                name="labels",
                value=msgspec.to_builtins(mq.get_job("label")),
                fatal=True,
            )
        )
        mq.abandon(*lease.values(), delay="1h")
        tab.go(f"#/{page}")
        tab.click(button)
        tab.answer(confirm)
        tab.see("Retried" if button == "Retry" else "1 retried")
        assert [job.state for job in mq.list_jobs()] == ["queued", "queued"]


def test_all_jobs_of_a_large_workflow_await_their_retries(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    first = mq.enqueue("orders", id="first")
    mq.enqueue_batch(mqlite.job("orders", after=[first]) for _ in range(60))
    mq.receive("orders")[0].complete()
    for message in mq.receive("orders", max_messages=60):
        message.abandon(error="no answer", delay="1h")
    tab.go("#/jobs/first")
    tab.see("will be retried")
    expect(tab.page.locator("main")).not_to_contain_text("due in")


def test_a_job_that_sleeps_after_a_failed_attempt_awaits_no_retry(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders", lock_duration="1h")
    mq.enqueue("orders", id="sleeper", subject="sleeper")
    mq.receive("orders")[0].abandon(error="no answer")
    mq.do(Park(**held(mq), kind="sleep", name="cool off", after_ms=3_600_000))
    mq.enqueue("orders", id="failing", subject="failing")
    mq.receive("orders")[0].abandon(error="no answer", delay="1h")
    tab.go("#/queues/orders/1")
    expect(tab.page.locator("main p", has_text="scheduled")).to_contain_text("due in")
    for address in "#/queues/orders", "#/jobs":
        tab.go(address)
        rows = tab.page.get_by_role("row")
        expect(rows.filter(has_text="failing")).to_contain_text("will be retried")
        expect(rows.filter(has_text="sleeper")).to_contain_text("due in")

    checks = []
    tab.page.on("request", lambda each: "ListSteps" in each.url and checks.append(each))
    mq.enqueue("orders", id="newest")
    tab.renew()
    tab.see("newest")
    assert checks == []
    tab.page.get_by_label("Choose all").check()
    expect(tab.page.get_by_role("button", name="Retry 1 job")).to_be_visible()


@on_both_stores
def test_a_ticked_job_that_has_waited_again_is_not_deleted(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    for id_ in "moves", "stays":
        mq.enqueue("orders", id=id_)
        mq.do(Park(**held(mq), kind="wait", name="first"))
    tab.go("#/jobs")
    tab.page.get_by_label("Choose all").check()
    mq.signal_job("moves", "first")
    mq.do(Park(**held(mq), kind="wait", name="second"))
    tab.click("Delete 2 jobs")
    tab.answer("Delete 2 jobs")
    tab.see("1 of 2 deleted")
    assert [job.id for job in mq.list_jobs()] == ["moves"]


def test_a_retry_without_an_error_and_a_signal_after_a_cancel(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("orders")
    mq.enqueue("orders", id="order")
    mq.do(Park(**held(mq), kind="sleep", name="pause"))
    mq.receive("orders")[0].abandon(delay="1h")
    tab.go("#/jobs/order")
    tab.see("will be retried")
    tab.click("Send signal")
    tab.fill("Name", "approved")
    mq.cancel_job("order")
    tab.answer("Send")
    tab.see("Too late: it was canceled")
