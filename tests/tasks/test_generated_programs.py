"""A resumed task has the effects and the result of the same function in plain Python."""

import os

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
        if task.canceled:
            raise Killed
        task.message.claim.batch.lane.draining = self._how == "drain" and self._is_new(boundary)

    def _after(self, task, boundary):
        if self._how == "kill" and "signal" not in boundary[0] and self._is_new(boundary):
            with task.message.mq.blocking() as mq:
                mq.release(task.message.queue, *task.message.lease)
            task.message.claim.mark_lost()
            raise Killed


class Killed(BaseException):
    pass


def compare(seed, how, is_async, world=None):
    source = programs.generate(seed, is_async)
    program, task = programs.load(source), Interrupted(how)
    app = mqlite.App(retries=0)
    child = app.task(name="child")(lambda name: services.run_child(name))
    services = programs.Services(seed, child.job)

    async def run_async():
        return await program(task, services)

    flow = app.task(name="flow")(run_async if is_async else lambda: program(task, services))
    with testing.open_app(app, world and world.handle) as mq:
        job = flow.enqueue()
        while not (status := job.status()).finished:
            try:
                testing.work(app)
            except Killed:
                continue
            if any(
                step.name == "sent" for step in mq.list_steps(job.id) if step.state == "waiting"
            ):
                job.signal("sent", "yes")
            else:
                testing.later(app, 60)
        result = (
            status.error.split(":")[0].split(".")[-1] if status.state == "failed" else job.result()
        )
    assert (result, services.effects, services.children) == programs.run_plainly(program, seed), (
        source
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("how", ["wait", "drain", "kill"])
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
        assert world.problems() == []
    finally:
        world.close()
        world.end()
