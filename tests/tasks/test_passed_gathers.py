"""New work never gets a child's NaN as None, however much it resembles a gather that 0.7 has passed.
`tests/released/test_passed_gathers.py` has the jobs of earlier releases."""

import asyncio
from contextlib import suppress

import pytest

import mqlite
from mqlite import testing
from mqlite.clock import ManualClock
from mqlite.requests.resumable import ReadHistory
from mqlite.tasks.steps.lease_retries import RetryingRunner


@pytest.fixture
def mean(app):
    @app.task(name="mean", retries=0)
    def mean(text: str = "nan") -> float:
        return float(text)

    return mean


def pass_time():
    clock = mqlite.current_task().message.mq.clock
    assert isinstance(clock, ManualClock)
    clock.advance(1000)


def outcome_of(name, child):
    task = mqlite.current_task()
    try:
        return task.gather(name, [child.job()])
    except mqlite.JobFailed:
        return task.step(f"instead of {name}", lambda: pass_time() or "fallback")


@pytest.mark.costly
def test_many_fallbacks_stay_and_each_gather_is_checked_once(app, mean, monkeypatch):
    checked, do = [], RetryingRunner.do

    def record_checks(runner, request):
        if isinstance(request, ReadHistory) and request.check_gather:
            checked.append(request.check_gather)
        return do(runner, request)

    monkeypatch.setattr(RetryingRunner, "do", record_checks)

    @app.task(name="report")
    def report():
        mqlite.current_task().gather("fitting", [mean.job("1")])
        return [outcome_of(f"day {number}", mean) for number in range(40)]

    assert report.enqueue().result() == ["fallback"] * 40
    assert len(checked) == 40


@pytest.mark.filterwarnings("ignore:.*has deleted the errors of its steps")
@pytest.mark.parametrize("keep_arguments", [True, False])
@pytest.mark.parametrize("choice", [{"from_step": "send"}, {"keep": ["means", "instead of means"]}])
def test_a_rerun_keeps_the_fallback(app, mean, choice, keep_arguments):
    @app.task(name="report", keep_arguments=keep_arguments)
    def report():
        outcome = outcome_of("means", mean)
        return mqlite.current_task().step("send", lambda: outcome)

    job = report.enqueue()
    assert job.result() == job.rerun(**choice).result() == "fallback"


def test_a_failure_before_the_gather_is_no_pass(app, mean):
    runs = []

    @app.task(name="report", retries=1)
    def report():
        runs.append(pass_time())
        if len(runs) == 2:
            raise ConnectionError
        return outcome_of("means", mean)

    assert report.enqueue().result() == "fallback"


def test_a_concurrent_step_is_no_pass(app, mean):
    runs, seen = [], []

    @app.task(name="report", retries=2)
    async def report():
        runs.append(pass_time())
        task = mqlite.current_task()
        step = task.astep(f"log {len(runs)}", asyncio.sleep, 0)
        seen.append(await asyncio.gather(step, task.agather("means", [mean.job()])))

    job = report.enqueue()
    with pytest.raises(mqlite.JobFailed, match="return type"):
        job.result()
    assert (len(runs), seen) == (4, [])


def test_a_cleanup_before_a_childs_retry_is_no_pass(app):
    texts = ["no number", "nan"]

    @app.task(name="mean", retries=0)
    def mean() -> float:
        pass_time()
        return float(texts.pop(0))

    @app.task(name="report", retries=0)
    def report():
        try:
            return mqlite.current_task().gather("means", [mean.job()])
        except mqlite.JobFailed:
            mqlite.current_task().step("clean up", pass_time)
            raise

    job = report.enqueue()
    with suppress(mqlite.JobFailed):
        job.result()
    job.retry()
    testing.work(app)
    assert "is not of its return type" in job.status().error
