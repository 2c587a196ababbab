"""The job model, with limits that tenants share and limits that count starts."""

from collections import Counter

from msgspec.structs import replace

import mqlite

from .controlled_jobs import ControlledJobModel

FLOODED = mqlite.limit("flooded", concurrency=1)


class SharedJobModel(ControlledJobModel):
    """A share has a *turn* when one of its `limited` jobs gets a slot.

    A claim may take a slot from another queue out of turn. So the model checks turns only for a key
    whose jobs are in one queue.
    """

    limits = (
        FLOODED,
        mqlite.limit("rate", rate=2, per=7),
        mqlite.limit("starts", rate=2, per=7, count="starts"),
        mqlite.limit("both", concurrency=2, rate=3, per=4, count="starts"),
    )

    def __init__(self, database, seed):
        super().__init__(database, seed)
        self.limited, self.holders, self.overtaken, self.unstarted = {}, {}, {}, []

    def actions(self):
        return super().actions() | {self.flood: 0 if self._under(FLOODED, "ready")[3:] else 4}

    def flood(self, queue):
        batch = [
            mqlite.job("plain", "{}", id=f"job {next(self.numbers)}", retain=1, limit=limit)
            for share in self.random.sample(("", "x", "y"), 2)
            for limit in [replace(FLOODED, share=share)] * 3
        ]
        print("  ", [(job.id, job.limit.share) for job in batch])
        self._note_enqueued(batch, self.mq.enqueue_batch(batch))

    def _some_job(self, *args, **options):
        job = super()._some_job(*args, **options)
        if not job.limit:
            return job
        limit = replace(job.limit, share=self.random.choice(("", "x", "y")))
        print("   share", limit.share)
        if job.limit == FLOODED:  # The check of turns takes each queued job for a holder.
            job = replace(job, message=replace(job.message, group_id=""))
        return replace(job, limit=limit, queue="plain" if job.limit == FLOODED else job.queue)

    def _waits_for_turn(self, job):
        """Whether a job in another queue has a slot, which may still be reserved for it."""
        if not (limit := job.given.limit) or not (
            others := [each for each in self._under(limit, "ready") if each.queue != job.queue]
        ):
            return False
        states = {each.id: each.state for each in self.mq.list_jobs(limit=1000)}
        return states.get(job.given.id) == "limited" and any(
            states.get(each.given.id) == "queued" for each in others
        )

    def _compare_limits(self, found, held):
        super()._compare_limits(found, held)
        for info in self.mq.list_limits():
            jobs = [j for j in self._under(info, "ready", "running") if j.given.id not in held]
            if info.shares or any(job.given.limit.share for job in jobs):
                shown = Counter({(each.name, "ready"): each.waiting for each in info.shares})
                shown.update({(each.name, "running"): each.running for each in info.shares})
                # A job in a group is listed only once it has competed for a slot.
                certain = [
                    job
                    for job in jobs
                    if not job.given.message.group_id or found[job.given.id].state != "queued"
                ]
                least, most = (
                    Counter((job.given.limit.share, job.state) for job in each)
                    for each in (certain, [j for j in jobs if not self._is_behind(j, found)])
                )
                assert least <= shown <= most, info
        self._compare_turns(found)

    def _compare_turns(self, found):
        """A *line* is the jobs of one share with one priority."""
        jobs = self._under(FLOODED, "ready", "running")
        if any(job.queue != "plain" for job in jobs):
            jobs = []
        lines = {job: (job.given.message.priority, job.given.limit.share) for job in jobs}
        limited = {job: lines[job] for job in jobs if found[job.given.id].state == "limited"}
        holders = {j: lines[j] for j in jobs if found[j.given.id].state in ("queued", "running")}
        admitted = dict(self.limited.items() & holders.items())
        waiting = dict(self.limited.items() & limited.items())
        for job, line in admitted.items():
            ahead = [j for j in waiting if lines[j] == line and j.seq_number < job.seq_number]
            assert not ahead, f"{job.given.id} is not the oldest of its share"
        # A job that loses its slot may keep its turn, and one that has just become due may take one.
        turns = Counter(admitted.values())
        turns.subtract(
            lines.get(job, line)
            for job, line in self.holders.items()
            if job not in holders and (job in lines or job in self.unstarted)
        )
        served = Counter(line for _, line in holders.items() - self.holders.items())
        overtaken = {}
        for line in {*waiting.values()}:
            others = self.overtaken.get(line, Counter()) + turns
            most = max((n for other, n in others.items() if other[0] == line[0]), default=0)
            assert most <= served[line] + 1, f"{line} has missed a turn"
            has_turn = any(lines[job] == line and job.state == "ready" for job in holders)
            overtaken[line] = Counter() if served[line] or has_turn else others
        self.limited, self.holders, self.overtaken = limited, holders, overtaken
        self.unstarted = [job for job in holders if job.state == "ready"]


class QuotaJobModel(SharedJobModel):
    """Shares arrive at any time under one large limit, whose period may outlast many steps.

    Slots are handed out long before their jobs start, so this model checks the order of starts. While
    a share waits, another may start the job that has its slot, and one more whose turn has come.
    """

    rare_settlements = ("reject",)
    quotas = (
        mqlite.limit("quota", rate=12, per=60),
        mqlite.limit("quota", rate=12, per=60, count="starts"),
        mqlite.limit("quota", concurrency=12),
        mqlite.limit("quota", rate=500, per="1h"),
    )

    def __init__(self, database, seed):
        self.limits = (self.quotas[seed % len(self.quotas)],)
        super().__init__(database, seed)
        self.starts_while_waiting = {}

    def actions(self):
        return {self.arrive: 6, self.receive: 30, self.settle: 40, self.let_time_pass: 20}

    def arrive(self, queue):
        share = self.random.choice("vwxyz")
        limit = replace(self.limits[0], share=share)
        count = self.random.choice((1, 2) if self._is_crowded() else (1, 2, 20))
        batch = [
            mqlite.job("plain", "{}", id=f"job {next(self.numbers)}", retain=1, limit=limit)
            for _ in range(count)
        ]
        print("  ", share, [job.id for job in batch])
        self._note_enqueued(batch, self.mq.enqueue_batch(batch))

    def _run(self, message, allowed):
        share = self.jobs[message.job_id].given.limit.share
        others = {job.given.limit.share for job in self._in("plain", "ready")} - {share}
        self.starts_while_waiting = {
            other: self.starts_while_waiting.get(other, Counter()) + Counter([share])
            for other in others
        }
        for other, starts in self.starts_while_waiting.items():
            assert starts[share] <= 2, f"share {share} has overtaken {other} again"
        super()._run(message, allowed)
