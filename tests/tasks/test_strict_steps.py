"""A step whose stored error is not enough runs again and is reported, or fails a strict job."""

import asyncio
import re
import sqlite3
from contextlib import closing, suppress
from typing import get_args

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.tasks.steps import step_warnings
from tasks.library_errors import SECRET, Account, Quiet, Refused, throw


class Shop:
    """Pays by invoice if the card fails. Its handler reads a function, which cannot be stored."""

    def __init__(self, failures=1, in_handler=True):
        self.calls, self.failures, self.in_handler = [], failures, in_handler
        self.read = lambda error: error.args[0]()

    def card(self):
        self.calls.append("card")
        if self.calls.count("card") <= self.failures:
            raise LookupError(lambda: "down")

    def pay(self, on=None):
        task = current_task().using(on=on)
        try:
            return task.step("card", self.card)
        except LookupError as error:
            self.read(error)
            if self.in_handler:
                return task.step("invoice", self.calls.append, "invoice")
        return task.step("invoice", self.calls.append, "invoice")

    def checkout(self):
        self.pay()
        current_task().sleep("settle", 1)

    def catch_everything(self):
        with suppress(BaseException):
            self.checkout()

    async def checkout_async(self):
        task, needs_invoice = current_task(), False
        try:
            await task.astep("card", self.card)
        except LookupError as error:
            self.read(error)
            needs_invoice = not self.in_handler
            if self.in_handler:
                await task.astep("invoice", self.calls.append, "invoice")
        if needs_invoice:
            await task.astep("invoice", self.calls.append, "invoice")
        await task.asleep("settle", 1)

    async def in_task_group(self):
        async with asyncio.TaskGroup() as group:
            group.create_task(self.checkout_async())


def enqueue(app, function, **options):
    return app.task(name="flow", **options)(function).enqueue()


def assert_refused(job, reason="change the handler"):
    with pytest.raises(mqlite.JobFailed, match=f"StepWouldRepeat.*'card'.*{reason}.*retry"):
        job.result()
    assert job.status().attempts == 1


@pytest.mark.parametrize("flow", ["checkout", "checkout_async"])
@pytest.mark.parametrize("failures", [1, 9])
def test_a_step_that_succeeds_after_its_fallback_is_reported(app, caplog, flow, failures):
    job = enqueue(app, getattr(Shop(failures, in_handler=False), flow), keep_arguments=False)
    job.result()
    logged = "".join(each.message for each in caplog.records if each.levelname == "ERROR")
    for text in logged, job.status().warning:
        assert len(re.findall("'card' ran again.*?'invoice'", text)) == (failures == 1)


def test_the_report_reaches_every_store(stored_app):
    job = enqueue(stored_app, Shop(in_handler=False).checkout)
    job.result()
    assert "'invoice'" in job.status().warning


def test_the_report_is_stored_in_the_steps_transaction_and_outlasts_a_retry(tmp_path):
    app, shop, path = mqlite.App(retries=0), Shop(in_handler=False), tmp_path / "app.db"

    def flow():
        with closing(sqlite3.connect(path)) as db, db:
            shop.pay(db)
        current_task().wait_signal("paid", timeout=1)

    with testing.open_file(path) as mq, testing.open_app(app, mq):
        job = enqueue(app, flow)
        with pytest.raises(mqlite.JobFailed, match="TimeoutError"):
            job.result()
        assert "'invoice'" in job.status().warning
        job.signal("paid")
        job.retry()
        job.result()
        assert "'invoice'" in job.status().warning


@pytest.mark.parametrize(
    "flow", ["checkout", "checkout_async", "catch_everything", "in_task_group"]
)
@pytest.mark.parametrize("strict", [False, True])
def test_a_job_that_needs_a_final_error_fails_and_continues_with_corrected_code(flow, strict):
    app, shop = mqlite.App(strict_steps=strict), Shop()
    with testing.open_app(app):
        job = enqueue(app, getattr(shop, flow))
        for _ in range(2):
            assert_refused(job)
            job.retry()
        shop.read = str
        job.result()
    assert shop.calls == ["card", "invoice"]


def test_storing_an_error_does_not_count_as_using_the_one_before(app):
    def flow():
        try:
            current_task().step("card", throw, KeyError([re.compile("a")]))
        except KeyError:
            current_task().sleep("nap", 1)
            with suppress(ValueError):
                current_task().step("invoice", int, "x")
        return "done"

    assert enqueue(app, flow, strict_steps=True).result() == "done"


@pytest.mark.parametrize("strict", [False, True])
def test_a_returned_part_that_was_not_stored_counts_as_used(app, strict):
    def flow():
        try:
            current_task().step("card", throw, KeyError(Account()))
        except KeyError as error:
            current_task().sleep("nap", 1)
            return {"key": error.args[0].api_key}

    job = enqueue(app, flow, strict_steps=strict, retries=0)
    if strict:
        assert_refused(job)
    else:
        assert job.result() == {"key": SECRET}


@pytest.mark.parametrize(
    "part",
    [
        "error.args[0].api_key",
        "error.args[1].problem['body']",
        "error.args[2].pattern",
        "error.other",
    ],
)
def test_the_refusal_names_the_missing_part(app, part):
    def flow():
        try:
            current_task().step(
                "card", throw, Quiet(Account(), Refused({"body": "x" * 70_000}), re.compile("a"))
            )
        except Quiet as error:
            current_task().sleep("nap", 1)
            len(eval(part, {"error": error}))

    assert_refused(enqueue(app, flow, strict_steps=True), re.escape(f"({part})"))


USES = [
    *("with part: pass", "async with part: pass", "await part", "async for _ in part: pass"),
    *("next(part)", "reversed(part)", "part[0] = 1", "del part[0]", "del part.name", "dir(part)"),
    *("-part", "round(part)", "part % 2", "2 // part", "{1} | part", "part **= 2"),
    *("part.__name__", "isinstance(1, part)", "''.join([saved.problem])"),
]


def test_every_use_of_a_part_that_was_not_stored_is_refused(app):
    @app.task(name="flow", strict_steps=True)
    async def flow(use):
        try:
            await current_task().astep("card", throw, Refused(re.compile("a")))
        except Refused as error:
            saved = error
        await current_task().asleep("nap", 1)
        namespace = {}
        exec(f"async def use(saved, part):\n {use}", namespace)
        await namespace["use"](saved, saved.problem)

    for job in [flow.enqueue(use) for use in USES]:
        assert_refused(job)


def test_concurrent_uses_of_missing_parts_restart_the_run_without_failing_it(app):
    async def read(name):
        try:
            await current_task().astep(name, throw, Refused(re.compile(name)))
        except Refused as error:
            return error

    async def use(error):
        return error.problem.pattern

    async def flow():
        errors = [await read("a"), await read("b")]
        await current_task().asleep("nap", 1)
        async with asyncio.TaskGroup() as group:
            uses = [group.create_task(use(error)) for error in errors]
        return [each.result() for each in uses]

    assert enqueue(app, flow, retries=0).result() == ["a", "b"]


def test_a_hook_is_strict_too(app):
    shop = Shop()

    @app.around_job
    def pay_first(message):
        shop.pay()
        yield

    assert_refused(enqueue(app, lambda: current_task().sleep("nap", 1), strict_steps=True))
    assert shop.calls == ["card", "invoice"]


@pytest.mark.slow
def test_a_strict_job_fails_if_a_step_is_no_longer_canceled(app):
    timeouts = [None, 0]

    async def flow():
        await current_task().astep("load", int)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeouts.pop()):
                await current_task().astep("card", asyncio.Event().wait)
        await current_task().asleep("nap", 1)

    assert_refused(enqueue(app, flow, strict_steps=True), "timeout")


def test_a_strict_job_fails_if_a_checkpoint_skips_its_error(app):
    shop = Shop()

    def flow():
        turn = current_task().restore("turn", 0)
        with suppress(LookupError):
            current_task().step("card", shop.card)
        current_task().checkpoint("turn", turn + 1)
        current_task().sleep("nap", 1)

    assert_refused(enqueue(app, flow, strict_steps=True), "index")


def test_a_strict_job_retries_a_failed_step_but_keeps_its_fallback(app):
    shop, other = Shop(), Shop()
    shop.read = str

    def flow():
        shop.pay()
        current_task().step("other", other.card)
        assert current_task().attempt == 3

    enqueue(app, flow, strict_steps=True).result()
    assert (shop.calls, other.calls) == (["card", "invoice"], ["card", "card"])


def test_every_cause_has_its_text():
    """mypy checks the keys of these tables, but does not notice a missing one."""
    assert {*step_warnings._TEXT_BY_CAUSE} == {*get_args(step_warnings.WarningCause)}
    assert {*step_warnings._REMEDY_BY_CAUSE} == {*get_args(step_warnings.RerunCause)}


def test_the_option_must_be_a_bool():
    with pytest.raises(mqlite.InvalidArgument, match="strict_steps"):
        mqlite.App(strict_steps="no")
