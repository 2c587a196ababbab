"""The job model, with what docs/schedules.md says of a schedule of a job."""

from msgspec.structs import replace

from mqlite.types.jobs import OutJob

from .jobs import FINISHED
from .shared_jobs import SharedJobModel


class ScheduledJobModel(SharedJobModel):
    """There is one schedule. It is often saved after time has passed, but before maintenance."""

    def __init__(self, database, seed):
        super().__init__(database, seed)
        self.call, self.every_ms, self.next_run, self.runs = None, 0, 0, []

    def actions(self):
        return super().actions() | {self.save_schedule: 1 if self.call else 10}

    def save_schedule(self, queue):
        change = self.random.choice(("nothing", "nothing", "call", "times")) if self.call else "all"
        print("   the schedule changes", change)
        if change in ("call", "all"):
            job = self._some_job("plain", [], fresh=True)
            self.call = OutJob(
                queue="plain", message=job.message, limit=job.limit, retain_ms=job.retain_ms
            )
        if change in ("times", "all"):
            self.every_ms = 5000 if self.every_ms == 2000 else 2000
            self._plan_next_run()
        save = self.mq.create_schedule if change == "all" else self.mq.update_schedule
        save("often", cron=f"@every {self.every_ms // 1000}s", job=self.call)

    def delete_queue(self, queue):
        super().delete_queue(queue)
        if queue == "plain":
            self.call, self.runs = None, []

    def _plan_next_run(self):
        self.next_run = (self.clock.now() // self.every_ms + 1) * self.every_ms

    def _maintain(self):
        if not self.call:
            super()._maintain()
            return
        if self.random.random() < 0.5:
            self.save_schedule("plain")
        earlier = {run.id for run in self.mq.schedule_runs("often", limit=2)}
        super()._maintain()
        runs = [run for run in self.mq.schedule_runs("often", limit=2) if run.id not in earlier]
        assert len(runs) == (self.next_run <= self.clock.now()), "the number of due runs"
        self._plan_next_run()
        for run in runs:
            overlaps = any(job.state not in FINISHED for job in self.runs)
            assert (run.status == "skipped") == overlaps, run
            if not overlaps:
                new = self.mq.get_job(run.message_id)
                print("   the schedule enqueues", new.id)
                self._note_enqueued([replace(self.call, id=new.id)], [new])
                self.runs.append(self.jobs[new.id])
