"""Random deploys, restarts, kills, outages, rollbacks and operators' changes, against a model of the
one rule for declarations. Each kind of declaration is a table of settings in that model."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from itertools import count

import msgspec
import pytest
from pydantic import SecretStr

import mqlite
from mqlite.requests.activity import Heartbeat
from mqlite.requests.base import run_requests
from mqlite.requests.schedules import UpdateSchedule
from mqlite.types.activity import WORKER_DEAD_AFTER_MS, WorkerReport
from mqlite.types.controls import FailureHandler, TaskFacts
from mqlite.types.schedules import ScheduleConfig

TIMES = [f"0 {hour} 1 1 *" for hour in range(4)]
ZONES = ["UTC", "Asia/Tokyo"]
CHOICES = {
    "subscription": {"expr": [f"subject != '{n}'" for n in range(3)], "attempts": [3, 4]},
    "queue": {"lease": [10_000, 20_000, 40_000]},
    "task": {
        "secret": ["a", "b"],
        "handler": ["alert", "page", None, None],
        "queue": ["default", "batch"],
        "cron": TIMES,
        "timezone": ZONES,
    },
    "cron": {"cron": TIMES, "timezone": ZONES},
}
SCHEDULES = {"task": "nightly", "cron": "clean"}


def start(mq, release):
    """Starts a worker's programs, and returns what its heartbeats report."""
    task, subscription = release["task"], release["subscription"]
    app = mqlite.App(
        mq, queues=["default", "batch"], lock_duration=release["queue"]["lease"] / 1000
    )
    for name in "alert", "page":
        app.task(lambda job: None, name=name)

    def nightly(a=None, b=None): ...

    nightly.__annotations__ = {task["secret"]: SecretStr | None}
    options = {name: task[name] for name in ("queue", "cron", "timezone")}
    app.task(nightly, name="nightly", on_failure=task.get("handler"), **options)
    app.subscriber(
        "orders", "billing", expr=subscription["expr"], max_delivery_count=subscription["attempts"]
    )(lambda message: None)
    functions = mqlite.Workers()
    functions.cron(name="clean", **release["cron"])(lambda: None)
    tasks = app._build_workers()
    for workers in tasks, functions:
        run_requests(mq, workers.establish(mq))
    digests = [*(tasks._report | functions._report).digests]
    return {"declarations": tasks._declarations(), "declaration_digests": digests}


def read(mq):
    [subscription] = mq.list_subscriptions()
    configs = {each.name: each.config for each in mq.list_queues()}
    facts, handler = keys = TaskFacts.key_of("nightly"), FailureHandler.key_of("nightly")
    values = {key: msgspec.json.decode(each.data) for key, each in mq.get_values(keys).items()}
    stored = {
        "subscription": {
            "expr": subscription.expr,
            "attempts": configs["billing"].max_delivery_count,
        },
        "queue": {"lease": configs["default"].lock_duration_ms},
        "task": {
            "secret": {*values[facts]["secret_parameters"]},
        },
        "cron": {},
    }
    if handler in values:
        stored["task"]["handler"] = values[handler]["job"]["message"]["subject"]
    for each in mq.list_schedules():
        kind = "task" if each.name == "nightly" else "cron"
        assert "cron" not in stored[kind], "a task has one schedule"
        stored[kind] |= {"cron": each.cron, "timezone": each.timezone, "paused": each.paused}
        stored[kind] |= {"queue": each.queue} if kind == "task" else {}
    return stored


@dataclass
class Model:
    kind: str
    seen: list = field(default_factory=list)
    waiting: list = field(default_factory=list)
    applied: dict = field(default_factory=dict)
    stored: dict = field(default_factory=dict)

    def declare(self, values, live, is_heartbeat):
        self.seen += [values] * (values not in self.seen)
        is_earlier = self.applied in self.seen[self.seen.index(values) + 1 :]
        may_wait = is_earlier or values.items() < self.applied.items()
        only_adds = values.items() > self.applied.items()
        if may_wait and self.applied in live and not only_adds:
            self.waiting.append(values)
            return
        secrets = (
            self.stored.get("secret", set()) if is_earlier or values == self.applied else set()
        )
        if self.kind in SCHEDULES and "cron" not in self.stored:
            self.stored = values | {"paused": False}
        self.stored |= {key: new for key, new in values.items() if self.applied.get(key) != new}
        if "handler" not in values:
            self.stored.pop("handler", None)
        if "secret" in values:
            self.stored["secret"] = secrets | {values["secret"]}
        if values != self.applied:
            others = [each for each in [*self.waiting, self.applied] if each != values]
            self.waiting, self.applied = others if may_wait or is_heartbeat else [], values

    def differs(self):
        settings = {key: value for key, value in self.applied.items() if key != "secret"}
        return any(self.stored.get(key, value) != value for key, value in settings.items())


@dataclass
class Heard:
    """What the database knows of a worker that has not reported its stop."""

    release: dict
    since: int
    last: int

    @property
    def is_steady(self):
        return self.last - self.since >= WORKER_DEAD_AFTER_MS


class Site:
    def __init__(self, world, mq, seed):
        self.world, self.mq, self.random, self.ids = world, mq, random.Random(seed), count()
        self.models = {kind: Model(kind) for kind in CHOICES}
        self.releases, self.running, self.listed = [], {}, {}

    def declare(self, release, heard=None):
        """A heartbeat passes its worker's record as `heard`."""
        live = [
            each.release
            for each in self.listed.values()
            if self.world.clock.now() - each.last < WORKER_DEAD_AFTER_MS
            or (heard and not heard.is_steady)
        ]
        for kind, model in self.models.items():
            if not heard or release[kind] in model.waiting:
                model.declare(release[kind], [each[kind] for each in live], bool(heard))

    def deploy(self):
        release = {kind: {} for kind in CHOICES}
        for kind, settings in CHOICES.items():
            for key, values in settings.items():
                stays = self.releases and self.random.random() < (0.3 if key == "handler" else 0.7)
                if (
                    value := self.releases[-1][kind].get(key)
                    if stays
                    else self.random.choice(values)
                ):
                    release[kind][key] = value
        self.releases.append(release)
        self.start(release)

    def start(self, release=None):
        release = release or self.random.choice(self.releases[-3:])
        self.running[f"worker-{next(self.ids)}"] = release, start(self.mq, release)
        self.declare(release)

    def heartbeat(self, id=None):
        for each in [id] if id else self.pick():
            release, report = self.running[each]
            self.mq.do(Heartbeat(worker=WorkerReport(id=each, **report)))
            now = self.world.clock.now()
            heard = self.listed.setdefault(each, Heard(release, now, now))
            heard.since, heard.last = now if now - heard.last > 15_000 else heard.since, now
            self.declare(release, heard)

    def stop(self, id=None):
        for each in [id] if id else self.pick():
            self.mq.do(
                Heartbeat(worker=WorkerReport(id=each, **self.running.pop(each)[1]), stopped=True)
            )
            self.listed.pop(each, None)

    def kill(self):
        for each in self.pick():
            del self.running[each]

    def outage(self):
        self.world.clock.advance(WORKER_DEAD_AFTER_MS)

    def hear_only(self, id=None):
        """One worker sends its heartbeats for so long that the others count as dead."""
        for each in [id] if id else self.pick():
            for _ in range(4):
                self.world.clock.advance(10_000)
                self.heartbeat(each)
                self.check()

    def pick(self):
        return self.random.sample([*self.running], min(len(self.running), 1))

    def change_queue(self):
        self.mq.subscribe("orders", "billing", expr="subject == 'operator'")
        self.mq.update_queue("default", lock_duration="5m")
        self.models["subscription"].stored["expr"] = "subject == 'operator'"
        self.models["queue"].stored["lease"] = 300_000

    def change_schedule(self):
        kind, name = self.random.choice([*SCHEDULES.items()])
        stored, action = self.models[kind].stored, self.random.random()
        if "cron" not in stored:
            return
        if action < 0.5:
            [old] = [each for each in self.mq.list_schedules() if each.name == name]
            change = self.random.choice([{"cron": "0 9 1 1 *"}, {"timezone": "Europe/Berlin"}])
            config = {key: getattr(old, key) for key in ScheduleConfig.__struct_fields__}
            self.mq.do(UpdateSchedule(name=name, schedule=ScheduleConfig(**config | change)))
            stored |= change
        elif action < 0.8:
            self.mq.pause_schedule(name)
            stored["paused"] = True
        else:
            self.mq.delete_schedule(name)
            for key in "cron", "timezone", "paused", "queue":
                stored.pop(key, None)

    def check(self):
        assert read(self.mq) == {kind: model.stored for kind, model in self.models.items()}


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in (2, 3))])
def test_every_kind_follows_the_rule(world, seed):
    if "async" in world.way:
        pytest.skip("an app takes a sync handle")
    site = Site(world, world.mq, seed)
    site.deploy()
    steps = [site.deploy, site.kill, site.outage, site.hear_only, site.change_queue]
    steps += [site.change_schedule, site.stop] * 2 + [site.start] * 3 + [site.heartbeat] * 7
    for _ in range(120):
        site.random.choice(steps)()
        site.check()

    # Whichever release stays, its declarations apply once the others have gone.
    staying = site.random.choice(site.releases)
    site.start(staying)
    *others, last = site.running
    for each in others:
        site.stop(each)
    site.hear_only(last)
    assert {kind: model.applied for kind, model in site.models.items()} == staying
    warnings = world.mq.status().warnings
    subjects = (
        "subscription 'billing'",
        "queue 'default'",
        "task 'nightly'",
        "cron function 'clean'",
    )
    for subject, model in zip(subjects, site.models.values(), strict=True):
        assert any(f"{subject} differs" in each for each in warnings) == model.differs(), warnings
