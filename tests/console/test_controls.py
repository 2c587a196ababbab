"""Pausing a task, overriding a limit and updating jobs in the console."""

import mqlite
from console.conftest import on_both_stores
from mqlite.requests.controls import ReportCost


@on_both_stores
def test_a_task_is_paused_and_a_limit_overridden(tab, mq):
    mq.create_queue("q")
    job = mq.enqueue("q", subject="<b>page")
    mq.enqueue("q", subject="other", limit=mqlite.limit("<i>api", rate=60))
    tab.go("#/tasks")
    tab.click("Pause <b>page")
    tab.answer("Pause")
    tab.see("1 waiting")
    tab.see("<b>page")
    tab.check_looks()
    tab.go("#/limits")
    tab.click("Override <i>api")
    tab.fill("Rate", "5")
    tab.fill("Per", "2s")
    tab.fill("Pause only for", "1h")
    tab.page.evaluate("dispatchEvent(new Event('redraw'))")  # A refresh must keep what was typed.
    tab.check_looks()
    tab.answer("Override")
    tab.see("5 per 2 s, paused")
    tab.check_looks()
    tab.go("#/")
    tab.see("task paused")
    tab.see("limit paused")
    tab.check_looks()
    tab.click("<i>api")
    tab.click("Reset <i>api")
    tab.answer("Reset")
    tab.see("Override removed")
    tab.go("#/tasks")
    tab.click("Resume <b>page")
    tab.answer("Resume")
    tab.see("Resumed")
    assert (mq.get_job(job).state, mq.list_limits()[0].override) == ("queued", None)


def test_a_job_shows_its_estimate_and_its_report(tab, mq):
    mq.create_queue("q")
    mq.enqueue("q", id="a", limit=mqlite.limit("llm", quota=1000, cost=260))
    [message] = mq.receive("q")
    mq.do(ReportCost.for_message("q", message, 61))
    message.complete()
    tab.go("#/jobs/a")
    tab.see("Estimated cost260")
    tab.see("Reported cost61")
    tab.check_looks()


@on_both_stores
def test_a_quota_is_shown_overridden_and_kept_in_a_schedule(tab, mq):
    mq.create_queue("q")
    limit = mqlite.limit("llm", quota=100, per="1h", cost=61, share="a", share_concurrency=2)
    for job_id in "ab":
        mq.enqueue("q", id=job_id, limit=limit)
    tab.go("#/jobs/b")
    tab.see("Limited by")
    tab.see("Cost")
    tab.go("#/limits")
    tab.see("Quota used: 61 of 100")
    tab.click("Override llm")
    tab.fill("Quota", "200")
    tab.fill("Cap for each share", "3")
    tab.check_looks()
    tab.answer("Override")
    tab.see("Quota used: 122 of 200")
    tab.see("3 at a time for each share")
    tab.check_looks()

    mq.create_schedule("nightly", cron="0 3 * * *", job=mqlite.job("q", limit=limit))
    tab.go("#/schedules/q/nightly")
    tab.click("Edit")
    tab.fill("Cron expression", "0 5 * * *")
    tab.answer("Save")
    tab.see("Saved")
    [saved] = mq.list_schedules()
    assert (saved.limit_quota, saved.limit_cost, saved.limit_share_concurrency) == (100, 61, 2)


@on_both_stores
def test_the_dialog_shows_a_limit_and_reports_a_changed_period(tab, mq):
    mq.create_queue("q")
    mq.enqueue("q", limit=mqlite.limit("<i>llm", rate=500, quota=1000, per="1m"))
    mq.set_limit("<i>llm", rate=400)
    tab.go("#/limits")
    tab.click("Override <i>llm")
    tab.see("Currently 400 per 1 min, a quota of 1,000 per 1 min.")
    tab.fill("Rate", "1")
    tab.fill("Per", "1s")
    tab.answer("Override")
    tab.see("a rate of 1 and a quota of 1000 per 1s")
    tab.see("mqlite limits set '<i>llm' --rate 60 --per 1m")
    tab.check_looks()
    tab.answer("OK")
    tab.click("Override <i>llm")
    tab.see("Currently 1 per 1 s, a quota of 1,000 per 1 s.")


@on_both_stores
def test_jobs_are_updated(tab, mq):
    mq.create_queue("q")
    mq.enqueue("q", json={"kwargs": {"a": 1}}, id="j")
    mq.signal_job("j", "approved")
    tab.go("#/jobs/j")
    tab.click("Update job")
    tab.fill("Arguments to replace", '{"a": 9007199254740993}')
    tab.check_looks()
    tab.answer("Update")
    tab.see("Updated, keeping approved")
    tab.go("#/jobs?state=queued")
    tab.click("Prioritize matching")
    tab.fill("Priority (higher runs first)", "-5")
    tab.check_looks()
    tab.answer("Prioritize 1")
    tab.see("1 updated")
    [message] = mq.receive("q")
    assert (message.text, message.priority) == ('{"kwargs":{"a":9007199254740993}}', -5)


@on_both_stores
def test_a_paused_property_is_shown_and_resumed(tab, mq):
    mq.create_queue("q")
    job = mq.enqueue("q", subject="page", properties={"tenant": "<b>acme"})
    mq.pause_property("tenant", "<b>acme")
    tab.go("#/jobs")
    tab.see("its property is paused")
    tab.go("#/")
    tab.see("property paused")
    tab.see("1 waiting")
    tab.check_looks()
    tab.click("tenant=<b>acme")
    tab.see("Paused properties")
    tab.check_looks()
    tab.click("Resume tenant=<b>acme")
    tab.answer("Resume")
    tab.see("Resumed")
    assert (mq.get_job(job).state, mq.list_paused_properties()) == ("queued", [])


@on_both_stores
def test_a_property_is_held_from_the_page_of_a_job(tab, mq):
    mq.create_queue("q")
    mq.enqueue("q", id="j", properties={"tenant": "acme"})
    tab.go("#/jobs/j")
    tab.click("Pause tenant=acme")
    tab.answer("Pause")
    tab.see("its property is paused")
