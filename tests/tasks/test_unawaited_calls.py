"""A durable call that is discarded without `await` fails its job, unless it may be harmless."""

import asyncio
import gc
import inspect
from contextlib import suppress
from types import CoroutineType

import pytest

import mqlite
from mqlite import current_task
from tasks.test_strict_steps import enqueue

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

ARGUMENTS = {
    "astep": [int],
    "acheckpoint": [1],
    "arestore": [],
    "asleep": [1],
    "await_signal": [],
    "agather": [[]],
}


@pytest.fixture(autouse=True)
def close_unawaited_calls():
    """A call in a reference cycle would otherwise warn wherever the collector happens to run: in a
    later test, or in a named tuple's constructor, where CPython fails to import `warnings`."""
    gc.disable()
    yield
    for each in gc.get_objects():
        is_call = type(each) is CoroutineType and each.__qualname__.startswith("TaskContext.")
        if is_call and inspect.getcoroutinestate(each) == inspect.CORO_CREATED:
            each.close()
    gc.enable()


def assert_reported(job, fails, call):
    with suppress(mqlite.JobFailed):
        job.result()
    status = job.status()
    assert (status.state, status.attempts) == ("failed" if fails else "completed", 1)
    assert f"{call} was called without await" in (status.error if fails else status.warning)


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("method", ARGUMENTS)
def test_a_discarded_call_is_noticed_before_the_next_step(app, method, strict):
    shipped = []

    async def flow():
        getattr(current_task().using(on=None), method)("approval", *ARGUMENTS[method])
        await current_task().astep("ship", shipped.append, 7)

    fails = strict or method != "acheckpoint"
    assert_reported(enqueue(app, flow, strict_steps=strict), fails, f"{method}('approval')")
    assert shipped == ([] if fails else [7])


@pytest.mark.parametrize("strict", [False, True])
def test_a_prepared_step_that_the_task_does_not_need_fails_only_a_strict_job(app, strict):
    async def flow():
        task = current_task()
        prepared = {name: task.astep(name, int) for name in ("card", "invoice")}
        await prepared["card"]

    assert_reported(enqueue(app, flow, strict_steps=strict), strict, "astep('invoice')")


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("is_kept", [False, True])
def test_a_sync_task_without_further_steps_is_checked_when_it_returns(app, is_kept, strict):
    kept = []

    def flow():
        call = current_task().asleep("nap", 1)
        kept.extend([call] * is_kept)

    assert_reported(enqueue(app, flow, strict_steps=strict), True, "asleep('nap')")


def test_a_call_may_be_awaited_later_or_canceled(app):
    async def flow():
        task = current_task()
        assert inspect.iscoroutinefunction(task.astep)
        later = [task.astep(f"later {n}", int, n) for n in range(20)]
        asyncio.create_task(task.astep("canceled", int)).cancel()
        task.asleep("closed", 1).close()
        await task.astep("first", int)
        await task.asleep("nap", 1)
        return await asyncio.gather(*later)

    job = enqueue(app, flow, strict_steps=True)
    assert (job.result(), job.status().warning) == ([*range(20)], "")


def test_a_strict_job_is_retried_if_an_error_has_discarded_the_call(app):
    async def flow():
        task = current_task()
        await asyncio.gather(task.astep("a", int), task.astep("b", int, 1 / (task.attempt - 1)))

    enqueue(app, flow, strict_steps=True).result()


def test_a_later_warning_does_not_hide_an_earlier_one(app):
    async def flow():
        task = current_task()
        with suppress(ZeroDivisionError):
            await task.astep("card", divmod, 1, task.attempt - 1)
        if task.attempt == 1:
            await task.astep("invoice", int)
            raise OSError
        await task.asleep("nap", 1)
        task.acheckpoint("forgotten", 1)

    job = enqueue(app, flow)
    job.result()
    assert all(name in job.status().warning for name in ("'invoice'", "'forgotten'"))


def prepare(name):
    return current_task().astep(name, int)


async def as_statement():
    prepare("mail")


async def as_condition():
    if prepare("mail"):
        return 1


async def as_negation():
    return not prepare("mail")


async def as_result():
    async def helper():
        return prepare("mail")

    await helper()


async def as_argument():
    async def if_needed(call): ...

    await if_needed(prepare("mail"))


async def as_variable():
    _unused = prepare("mail")


@pytest.mark.parametrize(
    ("flow", "fails"),
    [
        *((each, True) for each in (as_statement, as_condition, as_negation, as_result)),
        *((each, False) for each in (as_argument, as_variable)),
    ],
)
def test_only_a_step_that_is_evidently_discarded_fails_its_job(app, flow, fails):
    assert_reported(enqueue(app, flow), fails, "astep('mail')")
