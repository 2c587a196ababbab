"""A strict task keeps its branch once it has called a fallback, which may fail after its effect."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.requests.resumable import SaveStepErrors
from mqlite.tasks.steps.lease_retries import RetryingRunner
from tasks.test_step_errors import Calls
from tasks.test_strict_steps import assert_refused, enqueue


class Payments(Calls):
    """The card and the invoice each fail once."""

    def card(self):
        self.step("card", 1)

    def invoice(self):
        self.step("invoice", 1)

    def astep(self, name):
        return current_task().astep(name, self.call, name, 1)

    def in_except(self):
        try:
            self.card()
        except ConnectionError:
            self.invoice()

    def in_finally(self):
        with suppress(RuntimeError):
            is_paid = False
            try:
                self.card()
                is_paid = True
            finally:
                if not is_paid:
                    self.invoice()
                    raise RuntimeError

    def in_exit(self):
        with ExitStack() as stack:
            stack.push(lambda cls, *_: cls and not self.invoice())
            self.card()

    def translated(self):
        try:
            try:
                self.card()
            except ConnectionError:
                raise LookupError from None
        except LookupError:
            self.invoice()

    def after_a_sleep(self):
        try:
            self.card()
        except ConnectionError:
            current_task().sleep("nap", 1)
            self.invoice()

    def in_one_thread(self):
        task = current_task()

        def pay():
            try:
                task.step("card", self.call, "card", 1)
            except ConnectionError:
                task.step("invoice", self.call, "invoice", 1)

        with ThreadPoolExecutor(1) as pool:
            pool.submit(pay).result()

    async def awaited(self):
        try:
            await self.astep("card")
        except ConnectionError:
            await self.astep("invoice")

    async def in_new_asyncio_tasks(self):
        try:
            await asyncio.gather(self.astep("card"))
        except ConnectionError:
            await asyncio.gather(self.astep("invoice"))

    async def in_task_groups(self):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.astep("card"))
        except* ConnectionError:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.astep("invoice"))

    async def canceled_by_wait_for(self):
        async def invoice():
            self.append("invoice")
            if self.count("invoice") == 1:
                await asyncio.Event().wait()

        try:
            await self.astep("card")
        except ConnectionError:
            timeout = None if "invoice" in self else 0.05
            await asyncio.wait_for(current_task().astep("invoice", invoice), timeout)


SHAPES = [
    *("in_except", "in_finally", "in_exit", "translated", "after_a_sleep", "in_one_thread"),
    *("awaited", "in_new_asyncio_tasks", "in_task_groups"),
    pytest.param("canceled_by_wait_for", marks=[pytest.mark.slow, pytest.mark.realtime]),
]


@pytest.fixture
def calls():
    return Payments()


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_only_a_strict_job_stays_with_a_fallback_that_has_failed(app, calls, caplog, shape, strict):
    job = enqueue(app, getattr(calls, shape), strict_steps=strict, retries=1)
    job.result()
    assert calls == ["card", "invoice", "invoice" if strict else "card"]
    assert (job.status().warning, "step 'card'" in caplog.text) == ("", False)


def test_each_error_of_nested_fallbacks_is_final(app, calls):
    def flow():
        try:
            calls.in_except()
        except ConnectionError:
            calls.step("cash", 2)

    enqueue(app, flow, strict_steps=True).result()
    assert calls == ["card", "invoice", "cash", "cash", "cash"]


def test_a_loop_that_falls_back_after_its_last_try_keeps_all_its_errors(app, calls):
    def flow():
        for turn in range(3):
            try:
                return calls.step("card", 3)
            except ConnectionError:
                if turn == 2:
                    calls.invoice()

    enqueue(app, flow, strict_steps=True).result()
    assert calls == ["card"] * 3 + ["invoice"] * 2


def test_a_second_try_in_the_handler_is_final_with_the_first(app, calls):
    def flow():
        try:
            calls.step("card", 2)
        except ConnectionError:
            with suppress(ConnectionError):
                return calls.step("card", 2)
            calls.invoice()

    enqueue(app, flow, strict_steps=True).result()
    assert calls == ["card"] * 2 + ["invoice"] * 2


def test_calling_the_same_step_in_its_handler_makes_no_error_final(app, calls):
    def flow():
        try:
            calls.step("card", 3)
        except ConnectionError:
            calls.step("card", 3)

    enqueue(app, flow, strict_steps=True, retries=1).result()
    assert calls == ["card"] * 4


def test_a_step_in_a_finally_block_is_not_called_when_the_job_is_parked(app, calls):
    async def flow():
        try:
            await calls.astep("card")
        except ConnectionError:
            await current_task().asleep("nap", 1)
        finally:
            await calls.astep("log")

    enqueue(app, flow, strict_steps=True).result()
    assert calls == ["card", "log", "card", "log"]


def test_a_fallback_with_an_invalid_name_leaves_the_error_readable(app, calls):
    async def flow():
        try:
            await calls.astep("card")
        except ConnectionError:
            with pytest.raises(mqlite.InvalidArgument):
                await calls.astep(7)
            await current_task().asleep("nap", 1)

    enqueue(app, flow, strict_steps=True).result()
    assert calls == ["card"]


def test_a_fallback_that_is_rolled_back_keeps_its_branch(tmp_path, calls):
    app, path = mqlite.App(strict_steps=True), tmp_path / "app.db"

    def flow():
        with closing(sqlite3.connect(path)) as db, db:
            db.execute("BEGIN IMMEDIATE")
            try:
                calls.step("card", 1, on=db)
            except ConnectionError:
                calls.step("invoice", 1, on=db)

    with testing.open_file(path) as mq, testing.open_app(app, mq):
        enqueue(app, flow).result()
    assert calls == ["card", "invoice", "invoice"]


@pytest.mark.parametrize(
    ("from_step", "repeated"), [(None, "invoice"), ("invoice", "invoice"), ("card", "card")]
)
def test_only_a_rerun_from_the_first_step_calls_it_again(app, calls, from_step, repeated):
    job = enqueue(app, calls.in_except, strict_steps=True, retries=0)
    with pytest.raises(mqlite.JobFailed, match="invoice"):
        job.result()
    if from_step:
        job = job.rerun(from_step=from_step)
    else:
        job.retry()
    job.result()
    assert calls == ["card", "invoice", repeated]


def test_raising_the_error_again_after_a_failed_cleanup_is_refused(app, calls):
    def flow():
        try:
            calls.card()
        finally:
            with suppress(ConnectionError):
                calls.step("clean up", 1)

    assert_refused(enqueue(app, flow, strict_steps=True), "'clean up' had been called")


def test_a_job_that_keeps_snoozing_after_a_failed_fallback_has_a_warning(app, calls):
    def flow():
        try:
            calls.card()
        except ConnectionError:
            try:
                calls.step("invoice", 2)
            except ConnectionError:
                raise mqlite.Snooze(1) from None

    job = enqueue(app, flow, strict_steps=True)
    job.result()
    assert calls == ["card"] + ["invoice"] * 3
    assert "snoozing, but step 'card'" in job.status().warning


def test_turning_strict_steps_off_lets_the_step_run_again(tmp_path, calls, caplog):
    def flow():
        try:
            calls.card()
        except ConnectionError:
            calls.step("invoice", 2)

    strict, lenient = mqlite.App(strict_steps=True, retries=0), mqlite.App(retries=1)
    lenient.task(name="flow")(flow)
    with testing.open_file(tmp_path / "app.db") as mq:
        with testing.open_app(strict, mq):
            job_id = enqueue(strict, flow).id
            testing.work(strict)
        caplog.clear()
        with testing.open_app(lenient, mq):
            job = lenient.get_job(job_id)
            job.retry()
            job.result()
    assert calls == ["card", "invoice", "invoice", "card"]
    assert "step 'card' raised" not in caplog.text


@pytest.mark.parametrize("failures", [0, 1])
def test_reject_outside_of_the_handler_keeps_a_timeout_for_a_manual_retry(app, calls, failures):
    def flow():
        try:
            return current_task().wait_signal("approved", 1)
        except TimeoutError:
            calls.step("refund", failures)
        raise mqlite.Reject("Refunded")

    job = enqueue(app, flow, strict_steps=True)
    for _ in range(2):
        with pytest.raises(mqlite.JobFailed, match="Refunded"):
            job.result()
        job.signal("approved")
        job.retry()
    assert calls == ["refund"] * (1 + failures)


@pytest.mark.costly
def test_a_strict_loop_that_skips_its_failed_items_sends_all_after_an_outage(app, calls):
    names = [f"mail {number}" for number in range(200)]

    def flow():
        for name in names:
            with suppress(ConnectionError):
                calls.step(name, 1)
        calls.step("report", 1)

    job = enqueue(app, flow, strict_steps=True, retries=1)
    job.result()
    assert (calls, job.status().warning) == ([*names, "report"] * 2, "")


@pytest.mark.costly
def test_fallbacks_that_succeed_need_no_further_write(app, calls, monkeypatch):
    requests, do = [], RetryingRunner.do
    monkeypatch.setattr(RetryingRunner, "do", lambda *args: requests.append(args[1]) or do(*args))

    def flow():
        for number in range(200):
            try:
                calls.step(f"card {number}", 1)
            except ConnectionError:
                calls.step(f"invoice {number}")
        current_task().sleep("nap", 1)

    enqueue(app, flow, strict_steps=True, retries=0).result()
    assert [len(each.errors) for each in requests if isinstance(each, SaveStepErrors)] == [1] * 200
