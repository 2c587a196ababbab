"""Workers, attempts, failure groups, bulk actions and tasks."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

import mqlite
from console.conftest import MONITOR, on_both_stores
from console.tab import Tab
from mqlite import AttemptReport, RunningJob
from mqlite.embedded import Embedded
from mqlite.engine.activity import bulk_actions
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import TaskSample, TimeHistogram, WorkerReport

HOSTILE = "<img src=x onerror=alert(1)>"
TRACEBACK = f'Traceback (most recent call last):\n  File "{HOSTILE}", line 3, in address_of'


def fail(mq: Embedded, number: int, task: str, error: str) -> mqlite.Job:
    jobs = mq.enqueue_batch([mqlite.job("mail", subject=task) for _ in range(number)])
    report = AttemptReport(
        worker="web-1:7",
        waited_ms=120,
        ran_ms=35,
        error_type=error.split(":")[0],
        location="shop.py:3 in address_of",
        traceback=TRACEBACK,
    )
    for message in mq.receive("mail", max_messages=number):
        message.abandon(error=error, attempt=report)
    return jobs[0]


@pytest.fixture
def failed(mq: Embedded) -> mqlite.Job:
    mq.create_queue("mail", max_delivery_count=1)
    first = fail(mq, 100, "receipt", "KeyError: 'email'")
    fail(mq, 47, "newsletter", "OSError: smtp is down")
    fail(mq, 2, HOSTILE, "OSError: smtp is down")
    return first


def beat(mq: Embedded) -> bool:
    job = RunningJob(
        queue="mail", seq_number=9, task=HOSTILE, delivery_count=1, started_at_ms=mq.clock.now()
    )
    worker = WorkerReport(
        id="web-1:7", host=HOSTILE, pid=7, queues=["mail"], capacity=8, busy=1, running=[job]
    )
    times = TimeHistogram({20: 4}, 500)
    sample = TaskSample(queue="mail", task="receipt", succeeded=3, failed=1, running=times)
    return mq.do(Heartbeat(worker=worker, batch=1, samples=[sample])).drain


@on_both_stores
def test_one_kind_of_failure_is_found_read_and_retried(tab, mq, failed, monkeypatch):
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 30)
    tab.renew()
    row = tab.page.get_by_role("listitem").filter(has_text="149 failed")
    expect(row).to_contain_text("100 × KeyError, 49 × OSError")  # noqa: RUF001
    tab.click("Failures")
    tab.see("shop.py:3 in address_of")
    tab.check_looks()
    tab.click("KeyError")
    tab.see(TRACEBACK)
    tab.check_looks()
    tab.click("Retry all")
    tab.answer("Retry 100")
    tab.see("100 retried")
    tab.see("Nothing fails like this any more")
    assert (mq.stats("mail").active, mq.stats("mail").dead_lettered) == (100, 49)


@on_both_stores
def test_an_action_under_a_search_takes_only_what_it_shows(tab: Tab, mq: Embedded, failed):
    tab.go("#/queues/mail?state=dead_lettered")
    tab.see("Redrive all")
    tab.fill("Search for", HOSTILE)
    tab.click("Search")
    expect(tab.page.get_by_role("button", name="Redrive all")).to_have_count(0)
    tab.click("Retry matching")
    tab.see("2 messages will be retried")
    tab.check_looks()
    tab.answer("Retry 2")
    tab.see("2 retried")
    assert mq.stats("mail").dead_lettered == 147


@on_both_stores
def test_jobs_are_filtered_by_error_and_deleted(tab: Tab, mq: Embedded, failed):
    tab.go("#/jobs?state=failed&task=newsletter")
    tab.fill("Search for", "SMTP")
    tab.click("In errors")
    tab.see("Error: SMTP")
    tab.check_looks()
    tab.click("Delete matching")
    tab.answer("Delete 47")
    tab.see("Type delete to confirm.")
    tab.page.get_by_role("dialog").get_by_role("textbox").fill("delete")
    tab.answer("Delete 47")
    tab.see("Nothing found")
    assert len(mq.list_jobs(limit=1000)) == 102


def test_a_job_shows_its_attempts(tab: Tab, failed: mqlite.Job):
    tab.go(f"#/jobs/{failed.id}")
    attempt = tab.page.get_by_role("listitem").filter(has_text="Attempt 1 of 1")
    expect(attempt).to_contain_text("waited 120 ms · ran 35 ms · on web-1:7")
    tab.see(TRACEBACK)
    tab.check_looks()


@on_both_stores
def test_a_worker_is_shown_with_its_jobs_and_drained(tab: Tab, mq: Embedded):
    tab.go("#/workers")
    tab.see("No workers")
    beat(mq)
    tab.renew()
    tab.see("1 / 8")
    expect(tab.page.get_by_role("region", name="Running jobs")).to_contain_text(HOSTILE)
    tab.check_looks()
    tab.click("Drain")
    tab.answer("Drain")
    expect(tab.page.get_by_role("cell", name="draining")).to_be_visible()
    assert beat(mq)


def test_a_monitor_sees_tasks_and_workers_but_no_errors(guarded: Tab, mq: Embedded, failed):
    beat(mq)
    guarded.fill("Token", MONITOR)
    guarded.click("Sign in")
    guarded.click("Tasks")
    guarded.see("25 %")
    guarded.check_looks()
    guarded.click("Workers")
    guarded.see("1 / 8")
    for name in ("Drain", "Failures"):
        expect(guarded.page.get_by_text(name, exact=True)).to_have_count(0)


@on_both_stores
def test_a_tenants_jobs_are_found_from_one_of_them_and_deleted(tab: Tab, mq: Embedded):
    mq.create_queue("tenants")
    jobs = [mq.enqueue("tenants", properties={"tenant": each}) for each in ("a=1", "a=1", "b")]
    mq.receive("tenants")[0].complete()
    tab.go(f"#/jobs/{jobs[0].id}")
    tab.see("tenant=a=1")
    tab.check_looks()
    tab.click("tenant=a=1")
    tab.click("Delete matching")
    tab.see("2 jobs will be deleted")
    tab.page.locator("[name=typed]").fill("delete")
    tab.answer("Delete 2")
    tab.see("2 deleted")
    assert mq.list_jobs("tenants") == jobs[2:]
