"""A resumed task has the effects and the result of the same function in plain Python."""

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import mqlite
from contract.ways import World
from mqlite import current_task, testing
from mqlite.testing.inline import InlineRunner
from tasks import library_errors, programs

PROGRAMS = int(os.environ.get("MQLITE_PROGRAMS", "40"))


@pytest.fixture(scope="module", autouse=True)
def provider():
    with library_errors.serving():
        yield


class Interrupted:
    """A task's context that ends the run at each boundary that no run has passed before."""

    def __init__(self, how):
        self._how, self._passed = how, set()

    def __getattr__(self, method):
        def call(name, *args):
            task = current_task()
            self._before(task, (method, name))
            result = getattr(task, method)(name, *args)
            self._after(task, (method, name))
            return result

        async def call_async(name, *args):
            task = current_task()
            self._before(task, (method, name))
            result = await getattr(task, method)(name, *args)
            self._after(task, (method, name))
            return result

        return call_async if method.startswith("a") else call

    def _is_new(self, boundary):
        is_new = boundary not in self._passed
        self._passed.add(boundary)
        return is_new

    def _before(self, task, boundary):
        if task.canceled and self._how != "cancel":
            raise Killed
        task.message.claim.batch.lane.draining = self._how == "drain" and self._is_new(boundary)

    def _after(self, task, boundary):
        if self._how == "cancel" and self._is_new(boundary):
            with task.message.mq.blocking() as mq:
                mq.cancel_job(task.id)
        if self._how == "kill" and "signal" not in boundary[0] and self._is_new(boundary):
            with task.message.mq.blocking() as mq:
                mq.release(task.message.queue, *task.message.lease)
            task.message.claim.mark_lost()
            raise Killed


class Killed(BaseException):
    pass


def declare(app, services, task, is_async):
    """Declares the program of the services' seed as a task."""
    program = programs.load(programs.generate(services.seed, is_async))
    services.child = app.task(name=f"child-{services.seed}".replace(" ", "-"))(
        lambda name: services.run_child(name)
    ).job

    async def run_async():
        return await program(task, services)

    name = f"flow-{services.seed}".replace(" ", "-")
    return app.task(name=name)(run_async if is_async else lambda: program(task, services))


def end_waits(app, jobs):
    """Runs the jobs up to their next wait, and ends that wait."""
    try:
        testing.work(app)
    except Killed:
        return
    signaled = False
    for job in jobs:
        for step in app.mq.list_steps(job.id):
            if step.name.startswith("sent") and step.state == "waiting":
                signaled = job.signal(step.name, "yes")
    if not signaled:
        testing.later(app, 60)


def cancel_up_to_next_wait(app, job):
    """Retries a job after each cancel by `Interrupted`, and then cancels and retries it in its wait."""
    for look in job.status, job.cancel:
        testing.work(app)
        status = look()
        while status.state == "canceled":
            job.retry()
            testing.work(app)
            status = job.status()


def assert_as_in_plain_python(job, services, is_async):
    source, status = programs.generate(services.seed, is_async), job.status()
    result = status.error.split(":")[0].split(".")[-1] if status.state == "failed" else job.result()
    expected = programs.run_plainly(programs.load(source), services.seed)
    assert (result, services.effects, services.children) == expected, source


def compare(seed, how, is_async, world=None):
    app, services = mqlite.App(retries=0, keep_workflow=how == "cancel"), programs.Services(seed)
    flow = declare(app, services, Interrupted(how), is_async)
    if how == "cancel":  # The children run one by one, so that a cancel comes after each.
        child = services.child.__self__
        services.child = lambda name: child.using(delay=60 * " abc".index(name[-1])).job(name)
    with testing.open_app(app, world and world.handle):
        job = flow.enqueue()
        while not job.status().finished:
            if how == "cancel":
                cancel_up_to_next_wait(app, job)
            end_waits(app, [job])
        assert_as_in_plain_python(job, services, is_async)


def continue_in_this_process(folder, url, is_last):
    """Takes all programs past two more waits, or to their end. The services outlive the process."""
    library_errors.Provider.url, state = url, Path(folder, "state")
    all_services, elapsed = pickle.loads(state.read_bytes())
    app = mqlite.App(retries=0)
    flows = [declare(app, each, Interrupted("wait"), each.seed % 2) for each in all_services]
    with testing.open_file(Path(folder, "jobs.db")) as mq, testing.open_app(app, mq):
        start = mq.clock.now()
        testing.later(app, elapsed)
        jobs = [flow.using(id=flow.name).enqueue() for flow in flows]
        end_waits(app, jobs)
        end_waits(app, jobs)
        while is_last and not all(job.status().finished for job in jobs):
            end_waits(app, jobs)
        for job, services in zip(jobs, all_services, strict=True):
            services.child = None
            if is_last:
                assert_as_in_plain_python(job, services, services.seed % 2)
        state.write_bytes(pickle.dumps((all_services, (mq.clock.now() - start) / 1000)))


@pytest.mark.slow
def test_random_programs_continue_in_new_processes(tmp_path):
    all_services = [programs.Services(seed) for seed in range(PROGRAMS)]
    (tmp_path / "state").write_bytes(pickle.dumps((all_services, 0)))
    for is_last in False, False, True:
        arguments = str(tmp_path), library_errors.Provider.url, is_last
        code = f"import {__name__} as tests; tests.continue_in_this_process{arguments}"
        subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[1], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("how", ["wait", "drain", "kill", "cancel"])
def test_random_programs_do_what_they_do_in_plain_python(how, is_async):
    for seed in range(PROGRAMS):
        compare(f"{how} {is_async} {seed}", how, is_async)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["sync", "http", "postgres", "libsql"])
def test_random_programs_on_every_store_and_over_http(way, tmp_path, monkeypatch):
    world = World(way, tmp_path / "queue.db")
    if way == "http":
        monkeypatch.setattr(
            testing.apps, "InlineRunner", lambda _, handler, __: InlineRunner(world.mq, handler)
        )
    try:
        for seed in range(PROGRAMS // 8):
            compare(seed, ["drain", "kill"][seed % 2], seed % 4 > 1 and way != "http", world)
            if way != "http":
                compare(seed, "cancel", False, world)
        assert world.problems() == []
    finally:
        world.close()
        world.end()
