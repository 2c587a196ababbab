"""The job model, with what docs/steps.md says of checkpoints, waits, signals and children."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from msgspec.structs import replace

import mqlite
from contract.test_steps import ask
from mqlite.requests.resumable import Gather, Park, SaveCheckpoint
from mqlite.types.jobs import OutJob

from .jobs import FINISHED, Expected, JobModel


@dataclass(eq=False)
class Wait:
    kind: str
    name: str
    due: int = 0
    children: list[Expected] = field(default_factory=list)


class WaitingJobModel(JobModel):
    """A job that waits without a deadline is `parked` here, and `blocked` in the queue."""

    def actions(self) -> dict[Callable[[str], None], float]:
        return super().actions() | {self.checkpoint: 5, self.park: 22, self.signal: 8}

    def checkpoint(self, queue: str) -> None:
        if not (jobs := [job for job in self._in(queue) if job.message and job.message.lock_token]):
            return
        job = self.random.choice(self._in(queue, "running") or jobs)
        key, value = (self.random.choice(("step", "checkpoint")), "a"), next(self.numbers)
        print("  ", job.given.id, key)
        with self.mq.transaction() as tx:
            fields = {"kind": key[0], "name": key[1], "value": value}
            if job.state != "running":
                with pytest.raises((mqlite.LockLost, mqlite.NotFound)):
                    ask(tx, SaveCheckpoint, job.message, **fields)
                return
            stored = ask(tx, SaveCheckpoint, job.message, **fields)
        assert stored == (key[0] == "checkpoint" or key not in job.values)
        job.values |= {key: value} if stored else {}
        self._started(job)

    def signal(self, queue: str) -> None:
        if not (jobs := self._in(queue, "parked", "scheduled") or self._in(queue)):
            return
        job, key = self.random.choice(jobs), ("signal", self.random.choice("ab"))
        print("  ", job.given.id, key)
        value = next(self.numbers)
        if self.random.random() < 0.5:
            real = self.mq.signal_job(job.given.id, key[1], value)
        else:
            with self.mq.transaction() as tx:
                real = tx.signal_job(job.given.id, key[1], value)
        assert (real.duplicate, real.finished) == (key in job.values, job.state in FINISHED)
        if job.state != "completed":
            job.values.setdefault(key, value)
        self._follow_all()

    def park(self, queue: str) -> None:
        if not (running := self._in(queue, "running")):
            return
        job, now = self.random.choice(running), self.clock.now()
        key = self.random.choice(("sleep", "wait", "gather", "gather")), self.random.choice("ab")
        print("  ", job.given.id, key)
        wait = Wait(*key)
        if wait.kind != "gather":
            ms = self.random.choice((0, 2000, 9000))
            wait.due = now + ms if ms or wait.kind == "sleep" else 0
            ask(self.mq, Park, job.message, kind=wait.kind, name=wait.name, after_ms=ms)
        elif not self._gather(job, wait, is_new=key not in job.waits):
            return
        wait = job.waits.setdefault(key, wait)
        job.attempts -= 1
        self._started(job)
        self._parked(job)
        if self._is_over(job, wait) or 0 < wait.due <= now:
            self._end_attempt(job)
            job.state = "ready"
        else:
            self._end_attempt(job)
            job.state, job.due = ("scheduled", wait.due) if wait.due else ("parked", now)
            job.parked_in = wait
        self._follow_all()

    def _gather(self, parent: Expected, wait: Wait, *, is_new: bool) -> bool:
        """False if the queue refuses a child that could never run."""
        batch = self._some_children(parent)
        try:
            ask(self.mq, Gather, parent.message, name=wait.name, jobs=batch)
        except mqlite.InvalidArgument as error:
            assert "would wait forever" in str(error)  # noqa: PT017
            return False
        if is_new:
            listed = self.mq.list_children(parent.given.id, wait.name)
            children = [
                replace(real, duplicate=real.id != given.id or given.id in self.jobs)
                for given, real in zip(batch, listed, strict=True)
            ]
            self._note_enqueued(batch, children)
            for real in children:
                wait.children.append(child := self.jobs[real.id])
                child.is_child |= not real.duplicate
        return True

    def _some_children(self, parent: Expected) -> list[OutJob]:
        return self._some_jobs(parent.queue)[:2]

    def _parked(self, job: Expected) -> None:
        """Lets a subclass note that the job has reached a wait."""

    def _started(self, job: Expected) -> None:
        job.has_steps, job.expires, job.given = True, 0, replace(job.given, ttl_ms=0)

    def _is_over(self, job: Expected, wait: Wait) -> bool:
        if wait.kind == "gather":
            return all(child.state in FINISHED for child in wait.children)
        return wait.kind == "wait" and ("signal", wait.name) in job.values

    def _follow_all(self) -> None:
        for job in self._in("", "parked", "scheduled"):
            wait = job.parked_in
            in_wait = wait and (job.state == "parked" or job.due == wait.due)
            if in_wait and self._is_over(job, wait):
                self._schedule(job, self.clock.now())
        super()._follow_all()

    def _finish(self, job: Expected, state: str) -> None:
        super()._finish(job, state)
        for child in job.children if state == "canceled" and job.parked_in else ():
            parents = [each for each in self._in("") if child in each.children]
            needed = any(each.state not in FINISHED for each in parents)
            if child.is_child and child.state not in FINISHED and not needed:
                self._finish(child, "canceled")

    def _compare(self) -> None:
        super()._compare()
        if job := self.jobs and self.random.choice([*self.jobs.values()]):
            steps: Any = self.mq.list_steps(job.given.id)
            found = {(step.kind, step.name): step.value for step in steps}
            assert found == job.values | dict.fromkeys(job.waits), job.given.id
            if job.state == "parked":
                waiting = [(step.kind, step.name) for step in steps if step.state == "waiting"]
                assert waiting == [(job.parked_in.kind, job.parked_in.name)], job.given.id
