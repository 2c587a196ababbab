"""The job model, with paused tasks and properties, overridden limits and updates."""

import json
import warnings

import pytest
from msgspec.structs import replace

import mqlite

from .waiting_jobs import WaitingJobModel

PROPERTIES = ({}, {"tenant": "x"}, {"tenant": "y"}, {"tenant": "y", "region": "x"})


class ControlledJobModel(WaitingJobModel):
    """A held job is `ready` here, and may not start. No handler defers its job."""

    rare_settlements = ("reject", "release")

    def __init__(self, database, seed):
        super().__init__(database, seed)
        self.paused_tasks, self.overrides, self.paused_until = set(), {}, {}
        self.paused_properties, self.inherited = set(), {}

    def actions(self):
        return super().actions() | {
            self.pause_task: 6,
            self.pause_property: 8 if self.paused_properties else 3,
            self.set_limit: 8,
            self.update: 8,
        }

    def pause_property(self, queue):
        pairs = [("tenant", "x"), ("tenant", "y"), ("region", "x")]
        # A resume is more likely than a second pause, or few jobs would ever run.
        pair = self.random.choice(pairs + 2 * sorted(self.paused_properties))
        print("  ", pair)
        self.paused_properties ^= {pair}
        is_paused = pair in self.paused_properties
        (self.mq.pause_property if is_paused else self.mq.resume_property)(*pair)
        listed = [(each.name, each.value) for each in self.mq.list_paused_properties()]
        assert listed == sorted(self.paused_properties)

    def pause_task(self, queue):
        task = self.random.choice("st")
        self.paused_tasks ^= {task}
        (self.mq.pause_task if task in self.paused_tasks else self.mq.resume_task)(task)

    def set_limit(self, queue):
        limit = self.random.choice(self.limits)
        key, number = limit.key, self.random.randint(1, 4)
        part = self.random.choice(
            ("reset", "paused", "concurrency", "rate" if limit.rate else "reset")
        )
        print("  ", key, part, number)
        if part == "reset":
            self.mq.reset_limit(key)
            self.overrides[key], self.paused_until[key] = {}, 0
            return
        changes = {part: number}
        if part == "rate" and (per := self.random.choice((0, 1, 1, 12))):
            print("   per", per)
            changes["per"], self.overrides.setdefault(key, {})["per_ms"] = per, 1000 * per
        self.mq.set_limit(key, **changes)
        if part == "paused":
            until = self.clock.now() + 1000 * number
            self.paused_until[key] = max(self.paused_until.get(key, 0), until)
        else:
            self.overrides.setdefault(key, {})[part] = number

    def update(self, queue):
        if not (jobs := self._in(queue)):
            return
        job, priority = self.random.choice(jobs), self.random.randint(-1, 2)
        print("  ", job.given.id, priority)
        if job.state in ("running", "completed", "canceled", "failed") and not job.dead_letter:
            with pytest.raises((mqlite.InvalidArgument, mqlite.NotFound)):
                self.mq.update_job(job.given.id, priority=priority)
            return
        changes = {"priority": priority}
        self._set_priority(job, priority)
        if not job.given.unique:
            changes["kwargs"], job.body = {"a": priority}, b'{"kwargs":{"a":%d}}' % priority
        if job.state in ("ready", "scheduled") and not job.parked_in and priority >= 0:
            changes["at"] = priority
            self._schedule(job, self.clock.now() + 1000 * priority)
            job.expires = job.expires and job.due + job.given.ttl_ms
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".* keeps its cost")
            if "kwargs" in changes and job.children:
                warnings.filterwarnings("ignore", ".* old arguments")
            self.mq.update_job(job.given.id, **changes)

    def _set_priority(self, job, priority):
        job.given = replace(job.given, message=replace(job.given.message, priority=priority))

    def _some_job(self, *args, **options):
        job = super()._some_job(*args, **options)
        body = json.dumps({"kwargs": {"a": job.id}}).encode()
        subject, properties = self.random.choice("stu"), self.random.choice(PROPERTIES)
        if job.id in self.jobs:  # Another task may not use the id.
            subject = self.jobs[job.id].given.message.subject
        print("  ", subject, properties)
        message = replace(job.message, subject=subject, body=body, properties={**properties})
        return replace(job, message=message)

    def _gather(self, parent, wait, *, is_new):
        self.inherited = parent.given.message.properties
        was_accepted = super()._gather(parent, wait, is_new=is_new)
        self.inherited = {}
        return was_accepted

    def _enqueue(self, given, after, earlier):
        takes_properties = earlier is None or (given.debounce_ms and given.id not in self.jobs)
        super()._enqueue(given, after, earlier)
        if takes_properties:
            job = earlier or self.jobs[given.id]
            properties = self.inherited | given.message.properties
            job.given = replace(
                job.given, message=replace(job.given.message, properties=properties)
            )

    def _may_start(self, job):
        message = job.given.message
        return (
            message.subject not in self.paused_tasks
            and self.paused_properties.isdisjoint(message.properties.items())
            and super()._may_start(job)
        )

    def _may_release(self, job):
        """A released job keeps its slot even if a reset has lowered the limit meanwhile."""
        if not (limit := job.given.limit) or self.overrides.get(limit.key):
            return True
        return super()._room(limit, len(self._under(limit, "running"))) >= 0

    def _overridden(self, limit):
        return replace(limit, **self.overrides.get(limit.key, {}))

    def _room(self, limit, taken):
        """Running jobs may exceed a limit that was lowered."""
        is_paused = self.paused_until.get(limit.key, 0) > self.clock.now()
        return 0 if is_paused else max(super()._room(limit, taken), 0)
