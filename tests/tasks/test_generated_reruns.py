"""The rerun of a generated program repeats only what its preview has listed."""

import random
from collections import Counter

import pytest

import mqlite
from contract.ways import World
from mqlite import current_task, testing
from mqlite.requests.reruns import ListRerunSteps
from tasks import programs, test_generated_programs
from tasks.test_generated_programs import PROGRAMS, declare, end_waits

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]
provider = test_generated_programs.provider
WAYS = [("sync", PROGRAMS * 2), ("postgres", PROGRAMS // 4), ("libsql", PROGRAMS // 8)]


class Context:
    def __getattr__(self, name):
        return getattr(current_task(), name)


class Canceling(programs.Services):
    """Cancels the job at one of its steps, children or waits. An interrupted call is noted separately,
    so that its repetition gets the outcome that it has in plain Python."""

    countdown, interrupted = -1, ()

    def reach_point(self):
        self.countdown -= 1
        return self.countdown == -1 and self.job.cancel()

    def call(self, name, argument):
        if self.reach_point():
            self.interrupted = [name]
            return None
        return super().call(name, argument)

    def run_child(self, name):
        self.reach_point()
        return super().run_child(name)


@pytest.fixture
def world(way, tmp_path):
    world = World(way, tmp_path / "queue.db")
    yield world
    assert world.problems() == []
    world.close()
    world.end()


def finish(app, job, services):
    while not job.status().finished:
        testing.work(app)
        services.reach_point()
        end_waits(app, [job])
    return job


def outcome_of(job):
    status = job.status()
    return status.error.split(":")[0].split(".")[-1] if status.state == "failed" else job.result()


@pytest.mark.parametrize(("way", "count"), WAYS)
def test_a_program_that_is_canceled_anywhere_resumes_as_plain_python(world, count):
    resumed = 0
    for seed in range(count):
        app, services = mqlite.App(retries=0, strict_steps=seed % 3 == 0), Canceling(seed)
        flow, source = (
            declare(app, services, Context(), seed % 2),
            programs.generate(seed, seed % 2),
        )
        result, effects, children = programs.run_plainly(programs.load(source), seed)
        services.countdown = random.Random(seed).randint(0, len(effects) + len(children))
        with testing.open_app(app, world.handle):
            services.job = job = flow.enqueue()
            if finish(app, job, services).status().state != "canceled":
                continue
            resumed += 1
            plan = job.preview_rerun(resume=True)
            outcome = outcome_of(finish(app, job.rerun(resume=True), services))
        # A strict task reports an error that it has raised again under this name.
        assert outcome == result or (outcome, type(result)) == ("StepWouldRepeat", str), source
        assert (services.effects, services.children.keys()) == (effects, children.keys()), source
        twice = {*services.interrupted, *(name[:-1] for name in services.children - children)}
        assert twice <= {*plan.repeated} == {*plan.unfinished}, source
    assert resumed > count / 2


@pytest.mark.parametrize(("way", "count"), WAYS)
def test_no_step_that_the_preview_lists_as_kept_runs_again(world, count):
    kept_count = 0
    for seed in range(count):
        app, services, rng = mqlite.App(retries=0), Canceling(seed), random.Random(seed)
        flow = declare(app, services, Context(), seed % 2)
        with testing.open_app(app, world.handle):
            job = finish(app, flow.enqueue(), services)
            for _ in ("the original", "its rerun"):
                ran_before = ran(services)
                whole = job.preview_rerun()
                from_step = rng.choice([None, *app.mq.do(ListRerunSteps(id=job.id)).from_step])
                completed = sorted({*whole.repeated} - {*whole.unfinished, from_step})
                keep = [name for name in completed if rng.random() < 0.3]
                plan = job.preview_rerun(from_step, keep=keep)
                services.effects, services.children = [], Counter()
                job = finish(app, job.rerun(from_step, keep=keep), services)
                case = programs.generate(seed, seed % 2), from_step, keep
                assert {*keep} <= {*plan.kept}, case
                assert ran(services).isdisjoint(plan.kept), case
                assert ran(services) & ran_before <= {*plan.repeated}, case
                kept_count += len(plan.kept)
    assert kept_count > count


def ran(services):
    return {name for name, _ in services.effects} | {name[:-1] for name in services.children}
