"""No manual retry ships an order that was refunded after a wait, a child job or a first step."""

from contextlib import suppress

import pytest

import mqlite
from mqlite import current_task, testing
from tasks.test_step_errors import Calls


class Order:
    """Its `risk` fails the first time. The block for that error takes the step "refund"."""

    def __init__(self, app, risk, ending, *, charges=True, refunds_in_step=True, **options):
        self.app, self.calls = app, Calls()
        child = app.task(lambda: self.calls.call("ship", 1), name="ship", retries=0)

        def flow():
            task = current_task()
            if charges:
                self.calls.step("charge")
            try:
                if risk == "gather":
                    task.gather("children", [child.job()])
                elif risk == "wait":
                    task.wait_signal("approved", timeout=60)
                    self.calls.step("ship")
                else:
                    self.calls.step("ship", 1)
            except (mqlite.JobFailed, TimeoutError, ConnectionError) as error:
                (self.calls.step if refunds_in_step else self.calls.call)("refund")
                if ending in ("reject", "complete"):
                    getattr(task.message, ending)()
                if isinstance(ending, str):
                    return
                if ending:
                    raise ending() from error
                raise

        self.job = app.task(flow, name="order", **{"retries": 0} | options).enqueue()
        self.finish()
        self.first_calls = len(self.calls)

    def finish(self):
        with suppress(mqlite.JobFailed):
            self.job.result()
        testing.work(self.app)

    def is_shipped_by_retry(self, bulk):
        self.app.mq.retry_matching(queue="default") if bulk else self.job.retry()
        with suppress(mqlite.MqliteError):
            self.job.signal("approved")
        self.finish()
        return "ship" in self.calls[self.first_calls :]


def reject():
    return mqlite.Reject("Refunded")


pytestmark = pytest.mark.filterwarnings("ignore:children whose parents")


@pytest.mark.parametrize("bulk", [True, False])
@pytest.mark.parametrize("charges", [True, False])
@pytest.mark.parametrize("risk", ["gather", "wait", "step"])
def test_reject_after_a_fallback_is_final(stored_app, risk, charges, bulk):
    order = Order(stored_app, risk, reject, charges=charges)
    assert order.job.status().error == "Refunded"
    assert not order.is_shipped_by_retry(bulk)
    assert order.calls.count("refund") == 1
    if risk != "step" or not charges:
        assert "step 'refund' may have undone" in order.job.status().error


@pytest.mark.parametrize(
    ("risk", "ending", "options", "ships"),
    [
        ("wait", None, {}, False),
        ("wait", None, {"charges": False}, True),
        ("wait", None, {"charges": False, "strict_steps": True}, False),
        ("gather", None, {}, True),
        ("gather", None, {"strict_steps": True}, False),
        ("gather", "reject", {}, False),
        ("gather", "complete", {"strict_steps": True}, False),
        *((risk, mqlite.Retry, {}, True) for risk in ("gather", "wait", "step")),
        *((risk, reject, {"refunds_in_step": False}, True) for risk in ("gather", "wait", "step")),
    ],
)
def test_what_else_a_bulk_retry_repeats(app, risk, ending, options, ships):
    assert Order(app, risk, ending, **options).is_shipped_by_retry(bulk=True) == ships


def test_a_bulk_retry_names_the_child_of_a_strict_job_that_has_gone_on(stored_app):
    order, reports = Order(stored_app, "gather", "returns", strict_steps=True), []
    assert stored_app.mq.retry_matching(queue="default", progress=reports.append) == 0
    [child] = stored_app.mq.list_jobs(state="failed")
    assert (order.job.status().state, reports[-1].orphaned) == ("completed", (child.id,))


def test_a_reminder_between_two_waits_leaves_the_second_to_a_retry(app):
    calls = Calls()

    def flow():
        task = current_task()
        calls.step("order")
        try:
            task.wait_signal("approved", timeout=60)
        except TimeoutError:
            calls.step("remind")
        return task.wait_signal("approved", timeout=60)

    job = app.task(flow, name="flow").enqueue()
    with pytest.raises(mqlite.JobFailed, match="TimeoutError"):
        job.result()
    job.retry()
    job.signal("approved", "late")
    assert (job.result(), calls) == ("late", ["order", "remind"])
