"""The job model, with costs, quotas and a cap for each share."""

from msgspec.structs import asdict, replace

import mqlite
from mqlite.requests.controls import ReportCost
from mqlite.requests.receiving import Receive

from .controlled_jobs import ControlledJobModel
from .jobs import QUEUES
from .shared_jobs import SharedJobModel

QUOTA = 100
LIMITS = (
    mqlite.limit("k", quota=QUOTA, per=4),
    mqlite.limit("k", quota=QUOTA, rate=5, per=4, count="starts", share="x", share_concurrency=2),
    mqlite.limit("k", quota=QUOTA, concurrency=3, per=4, share="x", share_concurrency=1),
    mqlite.limit("k", quota=QUOTA, per=4, count="starts"),
    mqlite.limit("k", share="x", share_concurrency=1),
)
LAYOUTS = ((1, 1), (2, 2), (2, 1), (3, 2))
"""How many queues have jobs, and how many of those have a worker."""


class WeightedJobModel(SharedJobModel):
    """A job may wait although it fits, so this model predicts no order. It checks that each start
    keeps all bounds, and that a job that fits waits only behind one that does not."""

    def __init__(self, database, seed):
        self.limit = LIMITS[seed % len(LIMITS)]
        self.limits = (self.limit,)
        self.admitted_before_report = set()
        super().__init__(database, seed)
        self.queues, self.served = ([*QUEUES][:size] for size in LAYOUTS[seed % len(LAYOUTS)])
        self.is_strict = seed % 3 == 0

    def actions(self):
        arrivals = 0 if self._ready()[12:] else 10
        own = {self.flood: arrivals, self.set_weights: 4, self.work: 10, self.report_cost: 12}
        return super().actions() | own

    def flood(self, queue):
        self._add(self.random.choice(self.queues), *(self._some_limit() for _ in range(3)))

    def _add(self, queue, *limits):
        batch = [
            mqlite.job(queue, "{}", id=f"job {next(self.numbers)}", retain=1, limit=limit)
            for limit in limits
        ]
        print("  ", queue, [(job.id, job.limit.share, job.limit.cost) for job in batch])
        self._note_enqueued(batch, self.mq.enqueue_batch(batch))
        return self.jobs[batch[0].id]

    def _some_limit(self):
        cost = self.limit.quota and self.random.choice((1, 5, 5, 20, 40, 90, QUOTA))
        return replace(self.limit, share=self.random.choice("xyz"), cost=cost)

    def _some_job(self, queue, *args, **options):
        job = ControlledJobModel._some_job(self, self.random.choice(self.queues), *args, **options)
        limit = self._some_limit()
        print("  ", limit.share, limit.cost)
        return replace(job, limit=limit)

    def _enqueue(self, given, after, earlier):
        is_merged = earlier and given.debounce_ms and given.id not in self.jobs
        super()._enqueue(given, after, earlier)
        if is_merged and given.limit and (limit := earlier.given.limit):
            earlier.given = replace(earlier.given, limit=replace(limit, cost=given.limit.cost))

    def set_weights(self, queue):
        changes = {"share_concurrency": self.random.randint(1, 3)}
        if self.limit.quota and self.random.random() < 0.6:
            changes = {"quota": self.random.choice((30, 60, 200))}
        print("  ", changes)
        self.mq.set_limit("k", **changes)
        self.overrides.setdefault("k", {}).update(changes)

    def report_cost(self, queue):
        """The costs are those of the estimates, so that the charges of two runs are often equal."""
        if not (self.limit.quota and (running := self._under(self.limit, "running"))):
            return
        job, cost = self.random.choice(running), self.random.choice((1, 5, 20, 40, 2 * QUOTA))
        print("  ", job.given.id, cost)
        queued = self.mq.list_jobs(state="queued", limit=1000)
        self.admitted_before_report |= {each.id for each in queued}
        request = ReportCost.for_message(job.queue, job.message, cost)
        for _ in range(self.random.randint(1, 2)):
            self.mq.do(request)
        if self.limit.count == "attempts":
            job.reported_cost = cost
        elif job.use.at > self.clock.now() - self._overridden(self.limit).per_ms:
            job.use.cost = cost

    def receive(self, queue, *, worker=False):
        if queue not in self.served:
            return []
        most = self.random.randint(1, 3)
        order = {"served_queues": self.served, "strict_order": True} if self.is_strict else {}
        received = self.mq.do(Receive(queue=queue, max_messages=most, worker=worker, **order))
        messages = [mqlite.Message(**asdict(each) | {"queue": queue}) for each in received.messages]
        for message in messages:
            self._run(message, self._claimable(queue))
        if len(messages) < most and {job.queue for job in self._under(self.limit)} == {queue}:
            assert not self._is_stalled(), "a claimable job was left"
        return messages

    def work(self, queue):
        """A slot in another queue may be reserved, but only for about a period."""
        for _ in range(3 + max(self._overridden(self.limit).per_ms, self.limit.per_ms) // 1000):
            if any(map(self.receive, 2 * self.served)) or not self._is_stalled():
                return
            self._pass(1000)
            self._compare()
        raise AssertionError("the key has stalled")

    def check_that_a_large_job_starts(self):
        """Small jobs keep arriving in all queues, in old shares and in new ones."""
        self.mq.reset_limit("k")
        self.overrides, self.paused_until = {}, {}
        for queue in QUEUES:
            self.delete_queue(queue)
        large, quota = None, self.limit.quota
        for second in range(40):
            for queue in self.queues:
                share = self.random.choice(("x", f"new {second}"))
                self._add(queue, replace(self.limit, share=share, cost=quota // 5))
            if second == 5:
                queue = self.served[0] if self.is_strict else self.random.choice(self.served)
                large = self._add(queue, replace(self.limit, share="large", cost=quota))
            for queue in self.served:
                for message in self.receive(queue, worker=True):
                    self.mq.complete(queue, message.seq_number, message.lock_token)
                    self._finish(self.jobs[message.job_id], "completed")
            if large and large.attempts:
                return
            self._pass(1000)
        raise AssertionError("the large job has starved")

    def _ready(self):
        return [job for job in self._under(self.limit, "ready") if job.queue in self.served]

    def _is_stalled(self):
        jobs = [job for job in self._ready() if super(WeightedJobModel, self)._may_start(job)]
        jobs = [job for job in jobs if self._is_head(job) and not self._group_runs(job)]
        jobs = [job for job in jobs if not self._is_capped(job)]
        return any(job.queue not in self.paused for job in jobs) and all(map(self._fits, jobs))

    def _may_start(self, job):
        """A job that has a slot keeps it, even if a report then uses up the quota."""
        may_exceed = job.given.id in self.admitted_before_report
        is_bound = job.given.limit and (self._is_capped(job) or not (may_exceed or self._fits(job)))
        return not is_bound and super()._may_start(job)

    def _may_release(self, job):
        """A released job keeps its slot even if a reset has lowered the limit meanwhile."""
        if job.reported_cost:  # The slot keeps its charge too, unless another job takes it.
            return False
        return self.limit.count == "starts" or bool(self.overrides.get("k"))

    def _is_capped(self, job):
        limit = self._overridden(job.given.limit)
        shares = [each.given.limit.share for each in self._under(limit, "running")]
        return 0 < limit.share_concurrency <= shares.count(limit.share)

    def _used_cost(self):
        since = self.clock.now() - self._overridden(self.limit).per_ms
        running = self._under(self.limit, "running") if self.limit.count == "attempts" else []
        ended = sum(use.cost for use in self.used if use.at > since)
        return ended + sum(job.reported_cost or job.given.limit.cost for job in running)

    def _fits(self, job):
        limit = self._overridden(job.given.limit)
        return self._used_cost() + min(limit.cost, limit.quota) <= limit.quota

    def _compare_limits(self, found, held):
        self._forget_uses()
        self.admitted_before_report &= {id_ for id_, job in found.items() if job.state == "queued"}
        jobs = self._under(self.limit, "ready")
        queued = sum(j.given.limit.cost for j in jobs if found[j.given.id].state == "queued")
        for info in self.mq.list_limits():
            if info.quota:
                assert self._used_cost() <= info.quota_used <= self._used_cost() + queued
