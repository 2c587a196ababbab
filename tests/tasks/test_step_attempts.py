"""With `retries_per_step`, a step that completes gives back the attempts that it has failed."""

import asyncio
import random
import sqlite3
from collections import Counter
from contextlib import closing, suppress
from itertools import count

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.requests.resumable import GiveBackFailures, SaveCheckpoint
from tasks.test_step_errors import Calls


class Crash(BaseException):
    """Like a crash, it leaves no record of the step that has failed."""


def run_to_end(job):
    while not job.status().finished:
        with suppress(mqlite.JobFailed, Crash):
            job.result(timeout="30d")


def count_failures(app, job):
    return sum(each.outcome in ("failed", "rejected") for each in app.mq.attempts(job))


def finish(app, function, **options):
    options = {"retries": 2, "retries_per_step": True, "backoff": "1s"} | options
    job = app.task(function, name="flow", **options).enqueue()
    run_to_end(job)
    return job


def test_each_step_has_its_own_attempts_and_pauses(stored_app):
    calls, seen, pauses = Calls(), [], []

    def flow():
        task = current_task()
        seen.append((task.attempt, task.max_attempts))
        for name in "abc":
            calls.step(name, 2)
            task.sleep(f"after {name}", "1d")

    job = finish(stored_app, flow, retries=3, backoff=lambda n: pauses.append(n) or 1)
    assert job.status().state == "completed"
    assert pauses == [1, 2] * 3
    assert [*dict.fromkeys(seen)][:5] == [(1, 4), (2, 4), (3, 4), (3, 6), (4, 6)]
    failed = [each for each in stored_app.mq.attempts(job) if each.outcome == "failed"]
    assert [(each.number, each.max_attempts) for each in failed][-1] == (6, 8)


@pytest.mark.parametrize("max_counts", ["failures", "deliveries"])
def test_a_queues_own_limit_does_not_end_the_job_before_its_last_attempt(app, max_counts):
    app.mq.create_queue("own", max_delivery_count=3, max_counts=max_counts)
    calls, last = Calls(), []

    def flow():
        task = current_task()
        last.append(task.attempt == task.max_attempts)
        calls.step("a", 1)
        calls.step("b", 99)

    assert finish(app, flow, queue="own").status().state == "failed"
    assert (calls.count("b"), last) == (3, [False, False, False, True])


def test_without_the_option_the_error_names_it_only_if_it_would_help(app):
    def flow(failures):
        for name, number in failures.items():
            calls.step(name, number)

    task = app.task(flow, name="flow", retries=2)
    for failures, helps in ({"a": 1, "b": 2}, True), ({"c": 0, "d": 3}, False):
        calls = Calls()
        with pytest.raises(mqlite.JobFailed) as raised:
            task.enqueue(failures).result(timeout="1d")
        assert ("retries_per_step=True" in raised.value.job.error) == helps


@pytest.mark.parametrize(("option", "failures"), [(False, 1), (True, 0)])
def test_other_jobs_send_no_further_request(app, monkeypatch, option, failures):
    from mqlite.engine.jobs import checkpoints

    monkeypatch.delattr(checkpoints, "give_back_failures")
    calls = Calls()
    job = finish(app, lambda: [calls.step(n, failures) for n in "ab"], retries_per_step=option)
    assert job.status().state == "completed"


@pytest.mark.parametrize("ending", [ValueError, Crash, mqlite.Retry])
@pytest.mark.parametrize("progress", ["step", "checkpoint", "sleep"])
def test_a_job_that_always_fails_ends_despite_new_records(app, ending, progress):
    numbers = count()

    def flow():
        task, number = current_task(), next(numbers)
        if progress == "sleep":
            task.sleep(f"nap {task.attempt}", "1s")
        else:
            getattr(task, progress)(f"new {number}", number if progress == "checkpoint" else int)
        raise ending

    job = finish(app, flow, retries=3)
    assert job.status().state == "failed"
    assert count_failures(app, job) == 4


@pytest.mark.parametrize("is_returned", [True, False])
def test_failures_before_the_first_step_are_not_given_back(app, is_returned):
    calls = Calls()

    def flow():
        if current_task().attempt <= 2:
            if is_returned:
                return mqlite.Retry()
            raise LookupError("not ready")
        calls.step("a")
        return calls.step("b", 99)

    finish(app, flow, retries=4)
    assert calls.count("b") == 3


def test_a_manual_retry_starts_with_all_attempts_and_forgets_the_old_ones(stored_app):
    runs = Counter()

    def work(name):
        runs[name] += 1
        if name == "gate" and not runs["open"]:
            raise ValueError
        if name != "gate" and runs[name] == 1:
            raise Crash

    def flow():
        task = current_task()
        task.step("first", work, "first")
        if not runs["open"] and task.attempt < 4:
            raise LookupError
        for name in ("gate", *"abcdefgh"):
            task.step(name, work, name)

    job = finish(stored_app, flow, retries=3)
    assert job.status().state == "failed"
    runs["open"] = 1
    job.retry()
    run_to_end(job)
    assert runs["h"] == 2


def test_concurrent_steps_recover_although_a_task_group_cancels_them(app):
    calls = Calls()

    async def call(name):
        await asyncio.sleep(0)
        calls.call(name, 1)

    async def flow():
        for round_ in range(4):
            async with asyncio.TaskGroup() as group:
                for name in (f"a{round_}", f"b{round_}"):
                    group.create_task(current_task().astep(name, call, name))

    assert finish(app, flow, retries=3).status().state == "completed"


@pytest.mark.parametrize("commits", [True, False])
def test_a_step_in_a_transaction_counts_once_it_is_committed(tmp_path, commits):
    path, app, runs = tmp_path / "q.db", mqlite.App(), Counter()

    def work(name):
        runs[name] += 1
        if runs[name] % 2:
            raise Crash

    def flow():
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            for name in "abcde":
                connection.execute("BEGIN IMMEDIATE")
                current_task().using(on=connection).step(name, work, name)
                if not commits:
                    raise Crash
                connection.execute("COMMIT")

    with mqlite.open(path, clock=mqlite.ManualClock()) as mq, testing.open_app(app, mq):
        assert finish(app, flow).status().state == ("completed" if commits else "failed")
    assert runs.total() == (10 if commits else 3)


def test_the_engine_gives_back_only_failures_that_exist_for_a_stored_step(stored_app):
    mq = stored_app.mq
    mq.create_queue("q")
    mq.enqueue("q")
    mq.receive("q")[0].abandon()
    [message] = mq.receive("q")
    lease = "q", *message.lease
    assert mq.do(GiveBackFailures(*lease, "a", 1)) == 0
    mq.do(SaveCheckpoint(*lease, kind="step", name="a"))
    assert [mq.do(GiveBackFailures(*lease, "a", total)) for total in (2, 1, 0)] == [0, 1, 1]
    message.abandon()
    with pytest.raises(mqlite.LockLost):
        mq.do(GiveBackFailures(*lease, "a", 2))


def predict(script, max_attempts):
    """The rule in its plainest form: the number of runs that fail, and whether the job completes."""
    counted = failures = 0
    for own_errors, step_failures in script:
        for kept, number in (True, own_errors), (False, len(step_failures)):
            if counted + number >= max_attempts:
                return failures + max_attempts - counted, False
            failures += number
            is_last_attempt = counted + number == max_attempts - 1
            counted += number if kept or is_last_attempt else 0
    return failures, True


@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 600), marks=pytest.mark.slow)])
def test_generated_workflows_follow_the_rule(app, seeds):
    state = {}

    def work(index, endings):
        state["calls"][index] += 1
        if state["calls"][index] <= len(endings):
            raise endings[state["calls"][index] - 1]

    def flow():
        task = current_task()
        state["is_last"].append(task.attempt == task.max_attempts)
        for index, (own_errors, endings) in enumerate(state["script"]):
            if state["own"][index] < own_errors:
                state["own"][index] += 1
                raise LookupError
            task.step(f"step {index}", work, index, endings)
            if index in state["sleeps"]:
                task.sleep(f"sleep {index}", "1h")

    tasks = {
        retries: app.task(flow, name=f"flow {retries}", retries=retries, retries_per_step=True)
        for retries in range(6)
    }
    for seed in seeds:
        rng = random.Random(seed)
        script = [
            (rng.random() < 0.15, rng.choices([ValueError, Crash], k=rng.choice([0, 1, 1, 2, 3])))
            for _ in range(rng.randint(1, 7))
        ]
        sleeps = {index for index in range(7) if rng.random() < 0.3}
        state.update(script=script, sleeps=sleeps, calls=Counter(), own=Counter(), is_last=[])
        retries = rng.randrange(6)
        job = tasks[retries].enqueue()
        run_to_end(job)
        failures = count_failures(app, job)
        is_completed = job.status().state == "completed"
        assert (failures, is_completed) == predict(script, retries + 1), seed
        assert state["is_last"] == sorted(state["is_last"]), (
            seed
        )  # The last attempt stays the last.
        assert is_completed or state["is_last"][-1], seed
