"""The job model, with what docs/live.md says of events."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import mqlite
from contract.test_job_events import emit, read

from .cleanup_jobs import CleanupJobModel
from .jobs import FINISHED, Expected


class EventJobModel(CleanupJobModel):
    def __init__(self, database: str, seed: int) -> None:
        self.emitted: list[tuple[Expected, int, str]] = []
        self.offsets: dict[str, int] = {}
        super().__init__(database, seed)

    def actions(self) -> dict[Callable[[str], None], float]:
        return super().actions() | {self.emit: 40, self.read_events: 25}

    def emit(self, queue: str) -> None:
        if not (jobs := [job for job in self._in(queue) if job.message and job.message.lock_token]):
            return
        job = self.random.choice(self._in(queue, "running") or jobs)
        value, id_ = next(self.numbers), self.random.choice(("", "", "a", "b"))
        print("  ", job.given.id, value, id_)
        token = job.message.lock_token
        offset = self.offsets[token] = self.offsets.get(token, -1) + 1
        fields = {"run_id": [*self.offsets].index(token), "offset": offset, "ids": [id_]}
        if job.state != "running":
            with pytest.raises((mqlite.LockLost, mqlite.NotFound)):
                emit(self.mq, job.message, value, **fields)
            return
        for _ in range(self.random.choice((1, 2))):  # A lost response repeats the request.
            emit(self.mq, job.message, value, **fields)
        if not any(each is job and id_ and used == id_ for each, _, used in self.emitted):
            self.emitted.append((job, value, id_))

    def read_events(self, queue: str) -> None:
        emitters = [job for job, _, _ in self.emitted if self._exists(job)]
        parents = [job for job in self.jobs.values() if job.children]
        if not (jobs := emitters + parents or self._in(queue)):
            return
        job = self.random.choice(jobs)
        tree = self._tree(job)
        page = read(self.mq, job.given.id)
        assert [(each.job_id, each.value, each.id) for each in page.events] == [
            (each.given.id, value, id_) for each, value, id_ in self.emitted if each in tree
        ]
        assert page.finished == (job.state in FINISHED)
        if page.events:
            index = self.random.randrange(len(page.events))
            rest = read(self.mq, job.given.id, page.events[index].number)
            assert rest.events == page.events[index + 1 :]

    def _exists(self, job: Expected) -> bool:
        return self.jobs.get(job.given.id) is job

    def _tree(self, job: Expected) -> list[Expected]:
        """A gather may also wait for a job that it has not created."""
        own = [
            child
            for child in job.children
            if self._exists(child) and self.mq.get_job(child.given.id).parent_id == job.given.id
        ]
        return [job, *(each for child in own for each in self._tree(child))]
