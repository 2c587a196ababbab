"""Writing steps and waits."""

from contextlib import suppress

import pytest

import mqlite
from mqlite import testing


@pytest.mark.parametrize(("in_step", "mails", "paid"), [(False, 2, 900), (True, 1, 10)])
def test_effects_and_reads_outside_of_steps_repeat_after_a_wait(app, in_step, mails, paid):
    expense, sent = {"amount": 10}, []

    def request_approval():
        sent.append(expense["amount"])
        return expense["amount"]

    @app.task
    def reimburse():
        task = mqlite.current_task()
        amount = task.step("request", request_approval) if in_step else request_approval()
        task.wait_signal("approved")
        return amount

    job = reimburse.enqueue()
    testing.work(app)
    expense["amount"] = 900
    job.signal("approved")
    assert (job.result(), len(sent)) == (paid, mails)


@pytest.mark.parametrize(("in_finally", "held"), [(True, []), (False, ["12A"])])
def test_a_wait_runs_finally_blocks(app, in_finally, held):
    seats = []

    @app.task
    def book():
        task = mqlite.current_task()
        task.step("hold", seats.append, "12A")
        if in_finally:
            try:
                task.wait_signal("paid")
            finally:
                seats.clear()
        else:
            task.wait_signal("paid")
            task.step("release", seats.clear)

    job = book.enqueue()
    testing.work(app)
    assert (job.status().state, seats) == ("blocked", held)


@pytest.mark.parametrize(
    ("caught_inside", "expected"), [(False, ["invoice", "card"]), (True, ["invoice"])]
)
def test_a_retry_takes_another_branch_unless_the_step_returns_the_refusal(
    app, caught_inside, expected
):
    effects = []

    def charge():
        if mqlite.current_task().attempt == 1:
            raise LookupError("declined")
        effects.append("card")
        return True

    def try_charge():
        with suppress(LookupError):
            return charge()

    def invoice():
        if "invoice" not in effects:
            effects.append("invoice")
            raise TimeoutError("the response was lost")

    @app.task
    def pay():
        task = mqlite.current_task()
        try:
            paid = task.step("card", try_charge if caught_inside else charge)
        except LookupError:
            paid = False
        if not paid:
            task.step("invoice", invoice)

    pay.enqueue().result()
    assert effects == expected


@pytest.mark.parametrize(
    ("names", "votes"), [(["vote", "vote"], ["yes", "yes"]), (["vote 1", "vote 2"], ["yes", "no"])]
)
def test_a_job_keeps_only_the_first_signal_of_a_name(app, names, votes):
    @app.task
    def poll():
        return [mqlite.current_task().wait_signal(name, timeout=0) for name in names]

    job = poll.enqueue()
    job.signal(names[0], "yes")
    assert job.signal(names[1], "no").duplicate is (names[0] == names[1])
    assert job.result() == votes
    assert job.signal("late vote", "no").finished


@pytest.mark.parametrize("by_cancel", [True, False])
def test_a_cancel_does_not_exclude_the_effect_of_a_running_step(app, by_cancel):
    told_withdrawn, paid = [], []

    def pay():
        if by_cancel:
            told_withdrawn.append(job.cancel().state == "canceled")
        else:
            told_withdrawn.append(not job.signal("decision", "withdrawn").duplicate)
        paid.append(job.id)

    @app.task
    def reimburse():
        task = mqlite.current_task()
        if task.wait_signal("decision") == "approved":
            task.step("pay", pay)

    job = reimburse.enqueue()
    job.signal("decision", "approved")
    testing.work(app)
    recorded = "pay" in [step.name for step in app.mq.list_steps(job.id)]
    assert (paid, told_withdrawn, recorded) == ([job.id], [by_cancel], not by_cancel)


@pytest.mark.parametrize(("timeout", "state"), [(None, "blocked"), ("1h", "completed")])
def test_only_the_timeout_of_a_wait_ends_it(app, timeout, state):
    @app.task(ttl="1h", timeout="1h")
    def review():
        with suppress(TimeoutError):
            mqlite.current_task().wait_signal("decision", timeout=timeout)

    job = review.enqueue()
    testing.work(app)
    testing.later(app, "2h")
    testing.work(app)
    assert job.status().state == state


@pytest.mark.parametrize(("rerun", "charges"), [(True, 2), (False, 1)])
def test_a_rerun_has_new_idempotency_keys_and_a_retry_has_not(app, rerun, charges):
    keys = []

    def charge(key):
        keys.append(key)
        if len(keys) == 1:
            raise TimeoutError("the response was lost")

    @app.task(retries=0)
    def pay():
        task = mqlite.current_task()
        task.step("charge", charge, f"{task.id} charge")

    job = pay.enqueue()
    testing.work(app)
    if rerun:
        job.rerun(from_step="charge")
    else:
        job.retry()
    testing.work(app)
    assert (len(keys), len(set(keys))) == (2, charges)
