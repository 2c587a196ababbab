"""The job model, with what docs/steps.md says of running a job again."""

import warnings

import pytest
from msgspec.structs import replace

import mqlite
from contract.test_steps import ask
from mqlite.requests.resumable import SaveCheckpoint
from mqlite.types.jobs import HANDLER_NOT_NEEDED_ERROR

from .controlled_jobs import ControlledJobModel
from .jobs import FINISHED


class RerunJobModel(ControlledJobModel):
    """Each job has a journal of its writes, in which a rerun looks for its step."""

    def __init__(self, database, seed):
        super().__init__(database, seed)
        self.journals, self.reruns = {}, {}

    def actions(self):
        more = {self.rerun: 20, self.store_steps: 20, self.cancel: 25 if self._is_crowded() else 3}
        return super().actions() | more | {self.pause_task: 6 if self.paused_tasks else 1}

    def store_steps(self, queue):
        for job in self._in("", "running"):
            for _ in range(3):
                kind, name = self.random.choice(("step", "checkpoint")), self.random.choice("abc")
                value = next(self.numbers)
                if ask(self.mq, SaveCheckpoint, job.message, kind=kind, name=name, value=value):
                    job.values[kind, name] = value
                    self.journals[job].append(((kind, name), value))
                self._started(job)

    def step(self):
        super().step()
        for job in self.jobs.values():
            journal = self.journals.setdefault(job, [])
            records = (job.values | job.waits).items()
            journal += [record for record in records if record not in journal]

    def _create(self, queue):
        """No queue retains messages here, so only a dead letter has more than its job."""
        super()._create(queue)
        self.mq.update_queue(queue, retain_completed=0)

    def _some_job(self, queue, batch, **options):
        """Jobs stay long enough to be rerun. Those with predecessors have no keys or groups, because
        a canceled one may keep its message."""
        job = replace(super()._some_job(queue, batch, **options), retain_ms=30_000)
        message = replace(job.message, group_id="")
        return replace(job, unique="", message=message) if job.after else job

    def _some_children(self, parent):
        children = super()._some_children(parent)
        return [replace(job, message=replace(job.message, group_id="")) for job in children]

    def rerun(self, queue):
        finished = self._in("", *FINISHED)
        with_steps = [job for job in finished if len(self.journals[job]) > 1]
        if not (jobs := self.random.choice((with_steps, with_steps, finished, self._in(queue)))):
            return
        job, from_step = self.random.choice(jobs), self.random.choice((None, *"abc"))
        new_id = f"rerun {next(self.numbers)}"
        print("  ", job.given.id, from_step, new_id)
        kept = self._stored_before(job, from_step) if from_step else []
        given = self._rerun_of(job, new_id)
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "the new job needs signal|.*has an id of its own")
                real = self.mq.rerun_job(job.given.id, from_step=from_step, id=new_id)
        except mqlite.InvalidArgument as error:
            if "holds its unique key" in str(error):
                assert self._stand_ins(replace(given, unique=job.given.unique), job.after)
            elif kept is not None and self._may_run_again(job, kept):
                pytest.fail(str(error))
            return
        assert kept is not None
        assert self._may_run_again(job, kept)
        self._note_enqueued([given], [real])
        new = self.jobs[new_id]
        new.turn_key = job.turn_key
        for key, value in kept:
            (new.waits if key in job.waits else new.values)[key] = value
        new.has_steps = any(kind != "signal" for (kind, _), _ in kept)
        self.journals[new] = kept
        self.reruns.setdefault(job, []).append(new_id)
        assert (real.rerun_of, self.mq.get_job(job.given.id).reruns) == (
            job.given.id,
            self.reruns[job],
        )
        stored = {(step.kind, step.name): step.value for step in self.mq.list_steps(new_id)}
        assert stored == new.values | dict.fromkeys(new.waits)

    def _rerun_of(self, job, new_id):
        given = job.given
        # A redrive leaves the key behind, except a debounce key in its own queue.
        has_key = job.debounced or not job.redriven
        return mqlite.OutJob(
            id=new_id,
            queue=job.queue,
            message=replace(given.message, body=job.body),
            retain_ms=given.retain_ms,
            unique=given.unique if has_key else "",
            limit=given.limit,
            after=[each.given.id for each in job.after if each.given.id in self.jobs],
            if_failed=given.if_failed,
        )

    def _stored_before(self, job, name):
        """Returns the records to keep, or None if the job has no such step."""
        journal = self.journals[job]
        named = [key for key, _ in journal if key[1] == name and key[0] != "signal"]
        if not named:
            return None
        first = min(named, key=lambda key: key[0] == "checkpoint")
        cut = [key for key, _ in journal].index(first)
        earlier, later = dict(journal[:cut]), dict(journal[cut:])
        return [
            ((kind, name), value)
            for (kind, name), value in earlier.items()
            if (kind, name) not in later
            and (kind not in ("wait", "signal") or {("wait", name), ("signal", name)} <= {*earlier})
        ]

    def _may_run_again(self, job, kept):
        children = [each for (kind, _), wait in kept if kind == "gather" for each in wait.children]
        states = {each.state for each in job.after}
        return (
            job.state in FINISHED
            and all(self.jobs.get(each.given.id) is each for each in job.after + children)
            and all(each.state == "completed" or self._was_not_needed(each) for each in children)
            and (
                "failed" in states and states <= {*FINISHED}
                if job.given.if_failed
                else states <= {"completed"}
            )
        )

    def _was_not_needed(self, job):
        return self.mq.get_job(job.given.id).error == HANDLER_NOT_NEEDED_ERROR
