"""What the guides say, as naively as can be, next to a queue to which the same is done at random.

The model has no slots. A job is `ready` or not, and a claim must return the ready jobs of the highest
priority whose limits allow another attempt.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.types.jobs import Limit, OutJob

LEASE_MS: Final = 10_000
ATTEMPTS: Final = 3
QUEUES: Final[dict[str, dict[str, Any]]] = {
    "plain": {},
    "dropping": {"dead_letter_on_expire": False, "retain_completed": 5, "claim_order": "due_time"},
    "retrying": {
        "retry_initial_delay": 2,
        "retry_max_delay": 2,
        "dedup_window": 60,
        "block_on_dead_letter": True,
    },
}
LIMITS: Final = (
    mqlite.limit("one", concurrency=1),
    mqlite.limit("rate", rate=2, per=7),
    mqlite.limit("both", concurrency=2, rate=3, per=7),
)
DEBOUNCES: Final = [{"debounce": 2}, {"debounce": 1}, {"debounce": 2, "max_debounce": 3}]
FINISHED: Final = ("completed", "failed", "canceled")
_CROWD: Final = 20


class Undo(Exception):
    """Rolls a transaction back."""


@dataclass(eq=False)
class Expected:
    """A job as it should be."""

    given: OutJob
    queue: str
    body: bytes
    unique: str
    after: list[Expected]
    due: int
    state: str = "blocked"
    seq_number: int = 0
    enqueued_at: int = 0
    debounced: bool = False
    turn_key: str = ""
    """Debounced jobs with the same one, and no limit or group of their own, run one at a time."""
    redriven: bool = False
    attempts: int = 0
    expires: int = 0
    finished_at: int = 0
    dead_letter: bool = False
    was_deferred: bool = False
    """Then its attempt goes on, also after a release."""
    use: Use | None = None
    """What its latest attempt counts toward a rate."""
    reported_cost: int = 0
    """What its unfinished attempt counts instead of its estimate."""
    result: Any = None
    message: Any = None
    has_steps: bool = False
    is_child: bool = False
    values: dict[tuple[str, str], Any] = field(default_factory=dict)
    waits: dict[tuple[str, str], Any] = field(default_factory=dict)
    parked_in: Any = None

    @property
    def children(self) -> list[Expected]:
        return [child for wait in self.waits.values() for child in wait.children]


@dataclass
class Use:
    """An attempt that counts toward a rate. It is forgotten after the longest period that it has met."""

    limit: Limit
    at: int
    longest_ms: int
    cost: int


def _latest(first_call: int, given: OutJob) -> int:
    """Until when this call may delay a debounced job."""
    return first_call + (getattr(given, "max_debounce_ms", 0) or 10**9)


class JobModel:
    """Each `step` does one thing to the queue and to the model, and compares them."""

    rare_settlements: tuple[str, ...] = ("reject", "release", "defer")
    limits: tuple[Limit, ...] = LIMITS

    def __init__(self, database: str, seed: int) -> None:
        self.database, self.random, self.clock = database, random.Random(seed), ManualClock()
        self.mq = mqlite.open(database, clock=self.clock)
        self.writer: Any = self.mq
        """The queue, or a transaction on it."""
        self.jobs: dict[str, Expected] = {}
        self.used: list[Use] = []
        self.paused: set[str] = set()
        self.numbers = count()
        for queue in QUEUES:
            self._create(queue)

    def actions(self) -> dict[Callable[[str], None], float]:
        crowded = self._is_crowded()
        return {
            self.enqueue: 0 if crowded else 16,
            self.receive: 25,
            self.settle: 30,
            self.let_time_pass: 8,
            self.cancel: 3,
            self.commit: 0 if crowded else 8,
            self.roll_back: 3,
            self.deliver_now: 2,
            self.redrive: 3,
            self.purge: 1,
            self.pause: 2,
            self.delete_queue: 0.3,
            self.reopen: 0.2,
        }

    def _is_crowded(self) -> bool:
        return sum(job.state not in FINISHED for job in self.jobs.values()) > _CROWD

    def step(self) -> None:
        weights = self.actions()
        [action] = self.random.choices([*weights], [*weights.values()])
        queue = self.random.choice([*QUEUES])
        print(self.clock.elapsed(), action.__name__, queue)
        action(queue)
        self._compare()

    def enqueue(self, queue: str) -> None:
        batch = self._some_jobs(queue)
        self._note_enqueued(batch, self.writer.enqueue_batch(batch))

    def _some_jobs(self, queue: str) -> list[OutJob]:
        batch: list[OutJob] = []
        for _ in range(self.random.choice((1, 1, 2, 4))):
            given = self._some_job(self.random.choice((queue, queue, *QUEUES)), batch)
            if given.id not in [each.id for each in batch]:
                batch.append(given)
        return batch

    def _note_enqueued(self, batch: list[OutJob], enqueued: list[mqlite.Job]) -> None:
        stand_ins: dict[str, str] = {}
        for given, real in zip(batch, enqueued, strict=True):
            after = [self.jobs[stand_ins.get(name, name)] for name in given.after]
            earlier = [job.given.id for job in self._stand_ins(given, after)]
            assert real.id in (earlier or [given.id]), f"{real.id} cannot stand in for {given.id}"
            assert real.duplicate == bool(earlier), f"duplicate of {given.id}"
            stand_ins[given.id] = real.id
            self._enqueue(given, after, self.jobs.get(real.id))
        self._follow_all()

    def commit(self, queue: str) -> None:
        with self.mq.transaction() as self.writer:
            self.random.choice((self.enqueue, self.enqueue, self.settle, self.cancel))(queue)
        self.writer = self.mq

    def roll_back(self, queue: str) -> None:
        with suppress(Undo), self.mq.transaction() as tx:
            tx.enqueue_batch([self._some_job(queue, []), self._some_job(queue, [], fresh=True)])
            for job in self._in(queue, "running")[:1]:
                tx.complete(queue, job.message.seq_number, job.message.lock_token)
            for job in self._in(queue, "ready", "blocked")[:1]:
                tx.cancel_job(job.given.id)
            raise Undo

    def receive(self, queue: str) -> None:
        deferred = [job.seq_number for job in self._in(queue, "deferred")]
        if deferred and queue not in self.paused and self.random.random() < 0.5:
            waiting = [job.seq_number for job in self._in(queue, "blocked", "ready")]
            for message in self.mq.receive_deferred(queue, deferred + waiting):
                free = [job for job in self._in(queue, "deferred") if not self._group_runs(job)]
                self._run(message, free)
            return
        deletes = self.random.random() < 0.1
        most = 1 if deletes else self.random.randint(1, 3)
        mode: Any = "receive_and_delete" if deletes else "peek_lock"
        messages = self.mq.receive(queue, max_messages=most, mode=mode)
        for message in messages:
            claimable = self._claimable(queue)
            claimable = [job for job in claimable if not self._waits_for_turn(job)]
            highest = max((job.given.message.priority for job in claimable), default=None)
            self._run(message, [j for j in claimable if j.given.message.priority == highest])
        left = [job for job in self._claimable(queue) if not self._waits_for_turn(job)]
        assert len(messages) == most or not left, "a claimable job was left"

    def _waits_for_turn(self, job: Expected) -> bool:
        return False

    def _run(self, message: Any, allowed: list[Expected]) -> None:
        job = self.jobs[message.job_id]
        print("  ", job.given.id, message.lock_token)
        assert job in allowed, f"{job.given.id} is not the next to run"
        assert message.body == job.body
        job.state, job.message, job.attempts = "running", message, job.attempts + 1
        self._use_rate(job, "starts")
        if not message.lock_token:
            self._finish(job, "completed")

    def settle(self, queue: str) -> None:
        if not (running := self._in(queue, "running")):
            return
        job = self.random.choice(running)
        lease = (queue, job.message.seq_number, job.message.lock_token)
        how = self.random.choice(("complete", "batch", "abandon") * 2 + self.rare_settlements)
        if how == "release" and not self._may_release(job):
            return
        print("  ", job.given.id, how)
        if how in ("complete", "batch"):
            done = running if how == "batch" else [job]
            for each in done:
                each.result = next(self.numbers)
                self._finish(each, "completed")
            if how == "batch":
                results = [each.result for each in done]
                self.writer.complete_batch(queue, [each.message for each in done], results=results)
            else:
                self.writer.complete(*lease, result=job.result)
            if self.writer is self.mq:
                assert self.mq.wait_job(job.given.id, timeout=0) == job.result
        elif how == "abandon":
            delay = self.random.choice((0, 0, 3))
            self.writer.abandon(*lease, delay)
            self._retry(job, delay * 1000)
        elif how == "reject":
            self.writer.reject(*lease)
            self._finish(job, "failed")
        elif how == "release":
            self.writer.release(*lease)
            job.state, job.attempts = "ready", job.attempts - 1
            if self._has_successor(job):
                self._finish(job, "canceled")
        else:
            self.writer.defer(*lease)
            job.state, job.was_deferred = "deferred", True
        self._follow_all()

    def _may_release(self, job: Expected) -> bool:
        return True

    def let_time_pass(self, queue: str) -> None:
        self._pass(self.random.choice((1000, 1000, 2000, 6000)))

    def _pass(self, ms: int) -> None:
        now = self.clock.advance(ms)
        for job in self._in("", "running"):
            if job.message.locked_until_ms <= now:
                self._retry(job, 0)
        for job in self._in("", "scheduled"):
            self._schedule(job, job.due)
        for job in self._in("", "scheduled", "ready", "running", "deferred"):
            if 0 < job.expires <= now:
                self._finish(job, "canceled" if job.queue == "dropping" else "failed")
        self._maintain()
        assert not (problems := self.mq.examine()), problems

    def _maintain(self) -> None:
        self.mq.maintain()

    def cancel(self, queue: str) -> None:
        if not (jobs := self._in(queue)):
            return
        job = self.random.choice(jobs)
        print("  ", job.given.id)
        if job.state not in FINISHED and self.random.random() < 0.3:
            self.writer.cancel(queue, job.seq_number, force=True)
        self._cancel_on_request([job])
        assert self.writer.cancel_job(job.given.id).state == job.state
        if job.message and job.message.lock_token and job.state == "canceled":
            with pytest.raises(mqlite.LockLost):
                self.writer.complete(queue, job.message.seq_number, job.message.lock_token)

    def _cancel_on_request(self, jobs: list[Expected]) -> None:
        self._cancel_all(jobs)

    def _cancel_all(self, jobs: list[Expected]) -> None:
        for job in jobs:
            if job.state not in FINISHED:
                self._finish(job, "canceled")

    def deliver_now(self, queue: str) -> None:
        now = self.clock.now()
        scheduled = [job for job in self._in(queue, "scheduled", "blocked") if job.due > now]
        if numbers := [job.seq_number for job in self._in(queue)]:
            assert self.mq.deliver_now(queue, numbers) == len(scheduled)
        for job in scheduled:
            job.state, job.due = "ready" if job.state == "scheduled" else "blocked", now
            job.expires = min(job.expires, now + job.given.ttl_ms)

    def redrive(self, queue: str) -> None:
        dead = [job for job in self._in(queue) if job.dead_letter]
        target = self.random.choice((queue, *QUEUES))
        replaced = [job for job in dead if self._has_successor(job)]
        assert self.mq.redrive(queue, target=target).count == len(dead) - len(replaced)
        for job in dead:
            self._revive(job, target)
        for job in replaced:
            self._finish(job, "canceled")

    def _revive(self, job: Expected, queue: str) -> None:
        if queue != job.queue:
            job.expires, job.debounced = 0, False
        elif 0 < job.expires <= self.clock.now():
            job.expires = self.clock.now() + job.given.ttl_ms
        job.redriven = True
        job.state, job.queue, job.attempts, job.dead_letter = "ready", queue, 0, False

    def purge(self, queue: str) -> None:
        self.mq.purge(queue)
        for job in self._in(queue):
            job.dead_letter = False

    def pause(self, queue: str) -> None:
        if self.random.random() < 0.2:
            self.mq.pause_queue(queue)
            self.paused.add(queue)
        else:
            self.mq.resume_queue(queue)
            self.paused.discard(queue)

    def delete_queue(self, queue: str) -> None:
        self.mq.delete_queue(queue, discard_messages=True)
        self._create(queue)
        self.mq.maintain()
        self.paused.discard(queue)
        for job in self._in(queue):
            job.dead_letter = False
            if job.state not in FINISHED:
                self._finish(job, "canceled")

    def reopen(self, queue: str) -> None:
        self.mq.close()
        self.writer = self.mq = mqlite.open(self.database, clock=self.clock)

    def _create(self, queue: str) -> None:
        self.mq.create_queue(
            queue,
            lock_duration=LEASE_MS / 1000,
            max_delivery_count=ATTEMPTS,
            keep_leases=True,
            **{"max_counts": "deliveries"} | QUEUES[queue],
        )

    def _some_job(self, queue: str, batch: list[OutJob], *, fresh: bool = False) -> OutJob:
        choice, name = self.random.choice, f"job {next(self.numbers)}"
        recent = [*[*self.jobs][-6:], *(each.id for each in batch)]
        options: dict[str, Any] = {"id": name, "retain": choice((1, 9))}
        options |= choice(({}, {}, *({"limit": each} for each in self.limits)))
        options |= choice(({}, {}, {"group_id": choice("gh")}))
        options |= choice(({}, {}, {}, {"ttl": choice((2, 15))}))
        options |= choice(({}, {}, {"priority": choice((-1, 1, 2))}))
        options |= choice(({}, {}, {}, {"delay": choice((1, 8))}))
        options |= choice(({}, {"unique": choice("uv")}))
        after = {"after": self.random.choices(recent, k=choice((1, 1, 2, 3)))} if recent else {}
        others = [{}, {}, after, after, after and after | {"if_failed": True}]
        if "unique" in options and "delay" not in options:
            others += DEBOUNCES
        options |= choice(others)
        if recent and not fresh and self.random.random() < 0.05:
            options["id"] = choice(recent)
        print("  ", queue, options)
        return mqlite.job(queue, name, **options)

    def _stand_ins(self, given: OutJob, after: list[Expected]) -> list[Expected]:
        """The jobs that may be returned instead of this one."""
        if given.id in self.jobs:
            return [self.jobs[given.id]]
        jobs = [job for job in self._in(given.queue) if given.unique and job.unique == given.unique]
        if after:
            same = [job for job in jobs if {*job.after} == {*after}]
            return [job for job in same if job.given.if_failed == given.if_failed]
        plain = [job for job in jobs if not (job.after or self._has_successor(job))]
        if given.debounce_ms:
            unstarted = [job for job in plain[-1:] if not (job.attempts or job.has_steps)]
            return [job for job in unstarted if self.clock.now() < _latest(job.enqueued_at, given)]
        return plain[-1:] or [job for job in jobs if job.after and job.state != "blocked"]

    def _enqueue(self, given: OutJob, after: list[Expected], earlier: Expected | None) -> None:
        now = self.clock.now()
        latest = _latest(earlier.enqueued_at if earlier else now, given)
        due = min(now + given.debounce_ms, latest) + given.delay_ms
        if earlier is None:
            job = Expected(given, given.queue, given.message.body, given.unique, after, due)
            job.enqueued_at, job.debounced = now, bool(given.debounce_ms)
            self.jobs[given.id] = job
        elif given.debounce_ms and given.id not in self.jobs:
            earlier.body, earlier.debounced = given.message.body, True
            earlier.due = due
            self._start(earlier)
        else:
            return
        job = earlier or self.jobs[given.id]
        if given.debounce_ms and not (job.given.limit or job.given.message.group_id):
            job.turn_key = job.turn_key or f"{given.queue} {given.unique}"

    def _has_successor(self, job: Expected) -> bool:
        if job.after or not (job.debounced or job.unique):
            return False
        jobs = self._in(job.queue)
        later = jobs[jobs.index(job) + 1 :]
        return any(each.debounced and each.given.unique == job.given.unique for each in later)

    def _follow_all(self) -> None:
        """Jobs react to what has become of other jobs."""
        for job in self._in("", "blocked", "scheduled", "ready", "deferred", "parked"):
            tried = job.attempts or job.redriven or job.has_steps
            if job.state not in FINISHED and tried and self._has_successor(job):
                self._finish(job, "canceled")
            elif job.state == "blocked":
                self._follow(job)

    def _follow(self, job: Expected) -> None:
        """A blocked job looks at those before it."""
        states = {before.state for before in job.after}
        if job.given.if_failed:
            if states <= {*FINISHED}:
                self._start(job) if "failed" in states else self._finish(job, "canceled")
        elif states & {"failed", "canceled"}:
            self._finish(job, "canceled")
        elif states <= {"completed"}:
            self._start(job)

    def _start(self, job: Expected) -> None:
        self._schedule(job, max(job.due, self.clock.now()))
        job.expires = job.given.ttl_ms and job.due + job.given.ttl_ms

    def _schedule(self, job: Expected, due: int) -> None:
        job.state, job.due = "scheduled" if due > self.clock.now() else "ready", due

    def _retry(self, job: Expected, delay_ms: int) -> None:
        if job.attempts >= ATTEMPTS:
            self._finish(job, "failed")
        else:
            self._end_attempt(job)
            policy_ms = 1000 * QUEUES[job.queue].get("retry_initial_delay", 0)
            self._schedule(job, self.clock.now() + (delay_ms or policy_ms))
            self._follow_all()

    def _finish(self, job: Expected, state: str) -> None:
        self._end_attempt(job)
        job.state, job.finished_at = state, self.clock.now()
        job.unique, job.dead_letter = "", state == "failed"
        self._follow_all()

    def _end_attempt(self, job: Expected) -> None:
        if job.state == "running" or job.was_deferred:
            self._use_rate(job, "attempts")
        job.was_deferred, job.reported_cost = False, 0

    def _use_rate(self, job: Expected, count: str) -> None:
        if (limit := job.given.limit) and limit.count == count:
            job.use = Use(limit, self.clock.now(), limit.per_ms, job.reported_cost or limit.cost)
            self.used.append(job.use)

    def _under(self, limit: Limit, *states: str) -> list[Expected]:
        return [
            j for j in self._in("", *states) if j.given.limit and j.given.limit.key == limit.key
        ]

    def _in(self, queue: str, *states: str) -> list[Expected]:
        jobs = [job for job in self.jobs.values() if queue in ("", job.queue)]
        return [job for job in jobs if not states or job.state in states]

    def _claimable(self, queue: str) -> list[Expected]:
        ready = [] if queue in self.paused else self._in(queue, "ready")
        return [
            job
            for job in ready
            if self._is_head(job) and self._may_start(job) and not self._group_runs(job)
        ]

    def _group_runs(self, job: Expected) -> bool:
        running = {each.given.message.group_id for each in self._in(job.queue, "running")}
        return bool(job.given.message.group_id) and job.given.message.group_id in running

    def _may_start(self, job: Expected) -> bool:
        if job.turn_key and not job.was_deferred:
            jobs = [each for each in self.jobs.values() if each.turn_key == job.turn_key]
            return not any(each.state == "running" or each.was_deferred for each in jobs)
        if not (limit := job.given.limit) or job.was_deferred:
            return True
        jobs = self._under(limit)
        return self._room(limit, sum(j.state == "running" or j.was_deferred for j in jobs)) > 0

    def _room(self, limit: Limit, taken: int) -> int:
        limit = self._overridden(limit)
        since = self.clock.now() - limit.per_ms
        counted = taken + sum(use.limit.key == limit.key and use.at > since for use in self.used)
        if limit.count == "starts":
            counted -= len(self._under(limit, "running"))
        bounds = ((limit.concurrency, taken), (limit.rate, counted))
        return min((bound - used for bound, used in bounds if bound), default=1)

    def _overridden(self, limit: Limit) -> Limit:
        return limit

    def _is_head(self, job: Expected) -> bool:
        group = job.given.message.group_id
        line = [each for each in self._in(job.queue) if each.given.message.group_id == group]
        blocks = QUEUES[job.queue].get("block_on_dead_letter")
        live = [
            each.seq_number
            for each in line
            if each.state not in FINISHED or (blocks and each.dead_letter)
        ]
        return not group or job.seq_number == min(live)

    def _compare(self) -> None:
        now = self.clock.now()
        found = {job.id: job for job in self.mq.list_jobs(limit=1000)}
        held = {job.id for job in found.values() if job.paused and job.state == "deferred"}
        assert found.keys() <= self.jobs.keys()
        alive = [job for job in self.jobs.values() if job.dead_letter or job.state not in FINISHED]
        needed = {id(each) for job in alive for each in (job, *job.after, *job.children)}
        for name, job in [*self.jobs.items()]:
            if name not in found:
                assert id(job) not in needed, name
                assert job.finished_at + job.given.retain_ms <= now, name
                del self.jobs[name]
                continue
            real = found[name]
            state = "ready" if real.state in ("queued", "limited") or name in held else real.state
            if (state, job.state) == ("scheduled", "blocked") and job.due > now:
                state = "blocked"
            elif (state, job.state) == ("blocked", "parked"):
                state = "parked"
            assert (state, real.queue, real.attempts) == (job.state, job.queue, job.attempts), name
            limit_key = job.given.limit.key if job.given.limit else ""
            assert bool(real.limit_key) if job.turn_key else real.limit_key == limit_key, name
            job.seq_number = real.seq_number
        self._compare_limits(found, held)

    def _forget_uses(self) -> None:
        for use in self.used:
            use.longest_ms = max(use.longest_ms, self._overridden(use.limit).per_ms)
        self.used = [use for use in self.used if use.at + use.longest_ms > self.clock.now()]

    def _compare_limits(self, found: dict[str, mqlite.Job], held: set[str]) -> None:
        self._forget_uses()
        for limit in self.limits:
            jobs = [job for job in self._under(limit) if job.given.id not in held]
            states = [found[job.given.id].state for job in jobs if not self._is_behind(job, found)]
            taken = sum(state in ("queued", "running", "deferred") for state in states)
            # A group's new head is queued without a slot, until a claim reaches it.
            in_groups = sum(
                found[job.given.id].state == "queued" and not self._is_behind(job, found)
                for job in jobs
                if job.given.message.group_id
            )
            assert self._room(limit, taken - in_groups) >= 0, limit
            assert "limited" not in states or self._room(limit, taken) <= 0, limit

    def _is_behind(self, job: Expected, found: dict[str, mqlite.Job]) -> bool:
        """Whether a ready job waits for the head of its group, and so must not wait for a slot."""
        if job.state != "ready" or self._is_head(job):
            return False
        assert found[job.given.id].state != "limited", f"{job.given.id} competes behind its head"
        return True
