"""The job model, with what docs/workflows.md says of a chain's `on_cancel` call."""

from msgspec.structs import replace

import mqlite

from .bulk_jobs import BulkJobModel
from .jobs import FINISHED


def _with_descendants(job):
    """Leaves out a shared child that the cancel has spared."""
    children = [child for child in job.children if child.state in FINISHED]
    return [job, *(each for child in children for each in _with_descendants(child))]


class CleanupJobModel(BulkJobModel):
    """A cleanup may appear once it is due, and must have appeared after the next maintenance."""

    def __init__(self, database, seed):
        super().__init__(database, seed)
        self.calls, self.requested, self.runs_until = {}, set(), {}
        self.cleanups = set()

    def _some_jobs(self, queue):
        if self.random.random() < 0.6:
            return super()._some_jobs(queue)
        steps = [
            replace(self._some_job(queue, [], fresh=True), after=[], if_failed=False)
            for _ in range(self.random.randint(1, 2))
        ]
        options = {"properties": steps[0].message.properties, "limit": steps[0].limit}
        cleanup = mqlite.job(steps[0].queue, "{}", id=f"{steps[0].id} cleanup", retain=1, **options)
        print("  ", cleanup.id)
        return mqlite.chain(*self.random.choice((steps, [steps])), on_cancel=cleanup)

    def _note_enqueued(self, batch, enqueued):
        super()._note_enqueued(batch, enqueued)
        for call in batch[0].on_cancel:
            self.calls[call.job.id] = call.job, [self.jobs[step.id] for step in batch]

    def _cancel_on_request(self, jobs):
        unfinished = [job for job in self._in("") if job.state not in FINISHED]
        super()._cancel_on_request(jobs)
        self.requested.update(job for job in unfinished if job.state == "canceled")

    def _spared_by_cancel(self, selected, filters):
        if "task" in filters or "job" in filters:
            return set()
        spared = [job for job in self._in("") if job in self.cleanups]
        for job in spared:
            spared += [] if job.state in FINISHED else {*job.children, *job.after} - {*spared}
        return {*spared} & {*selected}

    def _finish(self, job, state):
        if (job.state, state) == ("running", "canceled"):
            self.runs_until[job] = job.message.locked_until_ms
        super()._finish(job, state)

    def _delete(self, job):
        super()._delete(job)
        if job.state != "completed":
            self.calls = {name: call for name, call in self.calls.items() if job not in call[1]}

    def _is_due(self, steps):
        canceled = [
            each for job in steps if job.state == "canceled" for each in _with_descendants(job)
        ]
        stopped = all(self.runs_until.get(job, 0) <= self.clock.now() for job in canceled)
        return stopped and not self.requested.isdisjoint(steps)

    def _maintain(self):
        super()._maintain()
        self._note_cleanups()
        missing = [name for name, (_, steps) in self.calls.items() if self._is_due(steps)]
        assert not missing, missing

    def _compare(self):
        self._note_cleanups()
        super()._compare()

    def _note_cleanups(self):
        for real in self.mq.list_jobs(limit=1000):
            if real.id not in self.jobs:
                assert real.id in self.calls, f"{real.id} was erased, or has already run"
                given, steps = self.calls.pop(real.id)
                assert self._is_due(steps), f"{real.id} is not due"
                self._note_enqueued([given], [real])
                self.cleanups.add(self.jobs[real.id])
