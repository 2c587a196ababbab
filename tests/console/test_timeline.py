"""A job's timeline, its latest events and its reruns."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import quote

import pytest
from playwright.sync_api import Locator, expect

import mqlite
from console.tab import Tab
from console.test_steps import bar, held
from contract.test_job_events import emit, lease
from mqlite import AttemptReport, testing
from mqlite.embedded import Embedded
from mqlite.requests.activity import ListAttempts
from mqlite.requests.resumable import Gather, Park, SaveCheckpoint
from mqlite.types.activity import StepTiming
from support.patience import eventually, start

EVIL = '<img src=x onerror=alert(1)>"'.ljust(200, "w")


@pytest.fixture
def mq() -> Iterator[Embedded]:
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as queue:
        queue.create_queue("orders", lock_duration="1h")
        yield queue


def report(ran_ms: int, *steps: StepTiming, number: int = 1) -> AttemptReport:
    return AttemptReport(
        worker="w", waited_ms=0, ran_ms=ran_ms, number=number, max_attempts=3, steps=[*steps]
    )


def save(mq: Embedded, lease: dict, name: str, seconds: int = 0) -> None:
    mq.clock.advance(1000 * seconds)
    mq.do(SaveCheckpoint(**lease, kind="step", name=name, value=f"result of {name}"))


def expect_rows(tab: Tab, *labels: str) -> None:
    bars = tab.page.locator("button.track")
    expect(bar(tab, labels[-1].rpartition(",")[0])).to_have_attribute("aria-label", labels[-1])
    assert bars.evaluate_all("(all) => all.map((each) => each.ariaLabel)") == [*labels]


def box(track: Locator) -> dict:
    return track.locator(".bar").bounding_box()


def test_a_second_stays_visible_next_to_three_days(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id="order", subject="fulfill")
    first = held(mq)
    save(mq, first, "reserve", 1)
    mq.clock.advance(1000)
    steps = StepTiming("reserve", 0, 1000), StepTiming("charge", 500, 1500, "OSError")
    mq.abandon(*first.values(), delay="1m", error="OSError: down", attempt=report(2000, *steps))
    mq.clock.advance(60_000)
    mq.maintain()
    second = held(mq)
    save(mq, second, "charge", 1)
    attempt = report(1000, StepTiming("charge", 0, 1000), number=2)
    mq.do(Park(**second, kind="wait", name="approved", attempt=attempt))
    mq.clock.advance(3 * 24 * 3_600_000)
    mq.signal_job("order", "approved")
    mq.maintain()
    third = held(mq)
    save(mq, third, "notify", 2)
    mq.complete(*third.values(), attempt=report(2000, number=2))  # as from version 0.5

    tab.go("#/jobs/order")
    expect_rows(
        tab,
        "Run 1, attempt 1 of 3, failed, 2 s",
        "reserve, completed, 1 s",
        "charge, failed, 1.5 s",
        "Retry delay, ended, 1 min",
        "Run 2, suspended, 1 s",
        "charge, completed, 1 s",
        "approved, signal, completed, 3 d",
        "Run 3, attempt 2 of 3, completed, 2 s",
        "notify, completed, ~ 2 s",
    )
    tab.see("OSError: down")
    reserve, failed, wait, notify = (
        box(bar(tab, name)) for name in ("reserve", "charge, failed", "approved", "notify")
    )
    assert reserve["width"] > 50
    assert notify["width"] == pytest.approx(2 * reserve["width"], abs=1)
    assert failed["x"] == pytest.approx(reserve["x"] + reserve["width"] / 2, abs=1)
    assert notify["x"] == pytest.approx(wait["x"] + wait["width"], abs=1)
    bar(tab, "charge, failed").click()
    tab.see("It raised OSError.")
    tab.check_looks()


def test_the_focus_and_open_details_survive_updates(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id=EVIL)
    [message] = mq.receive("orders")
    save(mq, lease(message), EVIL, 1)
    tab.go(f"#/jobs/{quote(EVIL, safe='')}")
    bar(tab, "Run 1").focus()
    for key in "ArrowDown", "Enter":
        tab.page.keyboard.press(key)
    tab.see("result of <img")

    save(mq, lease(message), "second", 2)
    emit(mq, message, *(f"token {n}." for n in range(999)), {EVIL: 2**53 + 1})
    tab.renew()
    expect(bar(tab, "second")).to_have_attribute("aria-label", "second, completed, ~ 2 s")
    events = tab.page.locator(".events li")
    expect(events).to_have_count(10)
    expect(events.first).to_contain_text("9007199254740993")
    expect(events.last).to_contain_text("token 990.")

    mq.clock.advance(3_600_000)  # The worker was killed, so it never reports the run.
    mq.maintain()
    tab.renew()
    expect(bar(tab, "Run 1")).to_have_attribute("aria-label", re.compile("failed, ≤ 1 h"))
    tab.see("delivery lease expired")
    expect(bar(tab, EVIL)).to_be_focused()
    tab.see("result of <img")
    expect(tab.page.locator("img")).to_have_count(0)
    expect(tab.page.locator("button.track[tabindex='0']")).to_have_count(1)
    tab.page.keyboard.press("End")
    expect(bar(tab, "Next run")).to_be_focused()
    tab.check_looks()


def test_many_steps_and_10_000_children_are_paged(tab: Tab, mq: Embedded) -> None:
    mq.create_queue("pages", lock_duration="1h")
    mq.enqueue("orders", id="order")
    parent = held(mq)
    for number in range(250):
        save(mq, parent, f"row {number}")
    pages = [mqlite.job("pages", id=f"page {n}", priority=int(n == 7000)) for n in range(10_000)]
    mq.do(Gather(**parent, name="pages", jobs=pages))
    mq.receive("pages")[0].reject("Torn")
    tab.go("#/jobs/order")
    for text in "9,999 queued", "1 failed", "Torn":
        tab.see(text)
    children = tab.page.get_by_role("link", name=re.compile(r"^page \d"))
    expect(children).to_have_count(20)
    expect(children.first).to_have_text("page 7000")
    tab.click("Last children")
    expect(children.last).to_have_text("page 9999")
    tab.click("Previous children")
    expect(children.last).to_have_text("page 9979")
    tab.click("Last steps")
    expect(bar(tab, "row 249")).to_be_visible()
    expect(bar(tab, "row 0")).to_have_count(0)


def test_a_timeout_is_drawn_from_the_start_of_its_wait(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id="order")
    mq.do(Park(**held(mq), kind="wait", name="paid", after_ms=7_200_000, attempt=report(0)))
    mq.clock.advance(7_200_000)
    mq.maintain()
    second = held(mq)
    mq.do(SaveCheckpoint(**second, kind="wait", name="paid", value=1))
    mq.clock.advance(1000)
    mq.complete(*second.values(), attempt=report(1000))
    tab.go("#/jobs/order")
    expect_rows(
        tab,
        "Run 1, suspended, 0 ms",
        "paid, signal, timed out, 2 h",
        "Run 2, attempt 1 of 3, completed, 1 s",
    )


def test_handlers_are_branches_of_a_workflow(tab: Tab, mq: Embedded) -> None:
    fetch, bind, alert, undo = (
        mqlite.job("orders", id=name, subject=name) for name in ("fetch", "bind", "alert", "undo")
    )
    mq.enqueue_batch(mqlite.chain(fetch, bind, on_failure=alert, on_cancel=undo))
    tab.go("#/jobs/bind")
    branches = tab.page.locator(".branch .title")
    expect(branches).to_have_text(["alerton failure", "undoon cancel"])
    expect(tab.page.get_by_text(re.compile(r"^Step \d"))).to_have_text(["Step 1", "Step 2"])
    tab.see("runs if a step is canceled")
    tab.check_looks()
    mq.cancel_job("fetch")
    mq.maintain()
    tab.renew()
    expect(bar(tab, "undo, on cancel")).to_have_attribute("aria-label", "undo, on cancel, queued")


def test_a_job_is_rerun_from_a_step(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", json={"kwargs": {"city": "Bren"}}, id="order", unique="order 1")
    first = held(mq)
    save(mq, first, "charge", 1)
    save(mq, first, "label", 1)
    mq.complete(*first.values())
    holder = mq.enqueue("orders", unique="order 1")
    tab.go("#/jobs/order")
    tab.click("Rerun")
    expect(tab.page.get_by_role("option")).to_have_text(["The start", "charge", "label"])
    tab.see("holds its unique key")
    tab.check_looks()
    tab.answer("Cancel")

    mq.cancel_job(holder.id)
    bar(tab, "label").click()
    tab.click("Rerun from here")
    tab.see("Completed steps that run again: label")
    tab.fill("Arguments to replace", '{"city": "Bern"}')
    tab.answer("Rerun")
    tab.see("which may stand for the old arguments")
    expect(bar(tab, "charge")).to_have_attribute("aria-label", "charge, kept")
    [rerun] = mq.get_job("order").reruns
    assert [step.name for step in mq.list_steps(rerun)] == ["charge"]
    assert "Bern" in mq.get_job(rerun).arguments
    tab.click("order")
    expect(tab.page.get_by_role("link", name=rerun)).to_be_visible()


def test_a_rerun_shows_what_it_repeats_and_offers_no_refused_step(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id="order", retain="30d")
    save(mq, first := held(mq), "<b>charge")
    mq.do(Gather(**first, name="pages", jobs=[mqlite.job("orders")]))
    mq.complete(*held(mq).values())
    save(mq, second := held(mq), "publish")
    mq.complete(*second.values())
    mq.clock.advance(2 * 86_400_000)
    mq.maintain()
    tab.go("#/jobs/order")
    bar(tab, "publish").click()
    tab.see("result of publish")
    expect(tab.page.get_by_role("button", name="Rerun from here")).to_have_count(0)
    tab.click("Rerun")
    expect(tab.page.get_by_role("option")).to_have_text(["The start", "<b>charge", "pages"])
    tab.see("Completed steps that run again: <b>charge, pages, publish")
    expect(tab.page.locator("label.keep")).to_have_text(["Keep <b>charge", "Keep publish"])
    tab.page.get_by_label("Keep <b>charge").check()
    tab.see("Kept steps: <b>charge")
    tab.check_looks()
    tab.answer("Rerun")
    expect(bar(tab, "<b>charge")).to_have_attribute("aria-label", "<b>charge, kept")


def test_a_canceled_job_is_resumed(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id="order")
    save(mq, held(mq), "charge")
    mq.cancel_job("order")
    mq.clock.advance(1000)
    tab.go("#/jobs/order")
    tab.click("Rerun")
    tab.see("No completed step runs again")
    tab.see("new idempotency key")
    tab.answer("Rerun")
    expect(bar(tab, "charge")).to_have_attribute("aria-label", "charge, kept")


def test_a_canceled_workflow_is_continued(tab: Tab, mq: Embedded) -> None:
    app = mqlite.App(mq, keep_workflow=True)
    page = app.task(lambda: None, name="page")
    pages = [page.job(), page.using(delay="1h").job()]
    document = app.task(lambda: mqlite.current_task().gather("pages", pages), name="document")
    with testing.open_app(app, mq):
        document.using(id="order").enqueue()
        testing.work(app)
    mq.cancel_job("order")
    tab.go("#/jobs/order")
    tab.click("Rerun")
    tab.see("1 completed child job would run again")
    tab.see("only unfinished ones run again")
    tab.page.keyboard.press("Escape")
    tab.click("Retry")
    tab.see("continues where it was canceled")
    tab.answer("Retry")
    tab.see("waits for")
    assert mq.get_job(pages[1].id).state == "scheduled"


def test_a_parent_explains_its_pauses_and_its_childs_failure(tab: Tab, mq: Embedded) -> None:
    app = mqlite.App(mq, retries=0)

    @app.task(name="page")
    def page():
        raise KeyError("no such language")

    document = app.task(
        lambda: mqlite.current_task().gather("pages", [page.job()]), name="document"
    )
    job = document.using(id="order", properties={"tenant": "a"}).enqueue()
    mq.pause_task("page")
    with testing.open_app(app, mq):
        testing.work(app)
    mq.pause_property("tenant", "a")
    tab.go("#/jobs/order")
    tab.see("It cannot run, because tenant=a is paused")
    tab.see("1 of its children cannot start, because their task is paused")
    top, timeline = (tab.page.locator(each) for each in (".identity", ".gantt"))
    expect(top).to_contain_text(re.compile("order.*tenant=a"))
    expect(top.get_by_role("link", name="tenant=a")).to_be_in_viewport(ratio=1)
    assert top.bounding_box()["y"] < timeline.bounding_box()["y"]
    tab.check_looks()
    mq.resume_property("tenant", "a"), mq.resume_task("page")
    with testing.open_app(app, mq):
        testing.work(app)
    job.rerun(id="again")
    tab.page.reload()
    tab.see('raise KeyError("no such language")')
    expect(tab.page.locator(".notice.info")).to_have_text(re.compile("rerun as again.*Retry$"))
    tab.check_looks()
    tab.go("#/jobs?state=failed")
    tab.click("Retry matching")
    tab.see("Already rerun: order")


def test_a_held_property_is_resumed(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id="order", properties={"tenant": "a", "plan": "free"})
    mq.pause_property("tenant", "a")
    tab.go("#/jobs/order")
    tab.click("Resume tenant=a")
    tab.answer("Resume")
    tab.see("waits for a worker")
    assert mq.get_job("order").paused == ""


def test_every_wait_for_one_signal_is_drawn(tab: Tab, mq: Embedded) -> None:
    app = mqlite.App(mq, queue="reminders")

    @app.task(name="remind")
    def remind() -> None:
        for _ in range(3):
            with suppress(TimeoutError):
                return mqlite.current_task().wait_signal("ok", timeout="1h")

    def released(job_id):
        runs = mq.do(ListAttempts(id=job_id, uncounted=True))
        return [each for each in runs if each.outcome == "released"]

    job = remind.enqueue()
    worker = start(app.run, handle_signals=False)
    try:
        for runs, minutes in enumerate((60, 60, 5), 1):
            eventually(lambda runs=runs: len(released(job.id)) == runs)
            mq.clock.advance(minutes * 60_000)
            mq.maintain()
        job.signal("ok")
        eventually(lambda: job.status().finished)
    finally:
        app.stop()
        worker.result()
    tab.go(f"#/jobs/{job.id}")
    tab.see("after 2 timeouts")
    expect(tab.page.get_by_role("button", name="Wait, ended, 1 h")).to_have_count(2)
    expect(bar(tab, "ok")).to_have_attribute("aria-label", "ok, signal, completed, 5 min")


def test_kept_children_do_not_stretch_the_time_of_a_rerun(tab: Tab, mq: Embedded) -> None:
    mq.enqueue("orders", id="order")
    mq.do(Gather(**held(mq), name="labels", jobs=[mqlite.job("orders", id="label")]))
    mq.complete(*held(mq).values(), attempt=report(0))
    second = held(mq)
    save(mq, second, "publish", 1)
    mq.complete(*second.values())
    mq.clock.advance(3_600_000)
    rerun = mq.rerun_job("order", from_step="publish")
    third = held(mq)
    save(mq, third, "publish", 2)
    mq.complete(*third.values(), attempt=report(2000))
    tab.go(f"#/jobs/{rerun.id}")
    expect(bar(tab, "label")).to_be_visible()
    expect(tab.page.locator(".scale .lasted")).to_have_text("2 s")
