"""Moves the slots of a limit between queues when a claim meets a standby.

A *standby* is a limited job whose message is active but marked, because jobs in several queues
compete for the slots of its key; see `admission`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.engine.catalog import Queue
from mqlite.engine.state import admission, follow_ups
from mqlite.engine.state.admission import KeyState, UnstartedJob, WaitingJob
from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, Many, QueueById, Statement, Steps

SELECT_KEYS: Final = Sql.no_lock(
    "SELECT seq, limit_key, phase FROM mqlite_jobs WHERE seq IN (SELECT value FROM json_each(?))"
)


class Claimant(NamedTuple):
    """Describes the claiming receiver: whether it is a worker, its queues if it has several, and
    whether it always tries them in that order."""

    worker: bool = False
    queues: Sequence[str] = ()
    strict_order: bool = False

    def prefers(self, other: Queue | None, own: Queue) -> bool:
        """Whether the claimant would claim from the `other` queue before `own`."""
        if not self.strict_order or other is None or other.held_back:
            return False
        names = self.queues
        return own.name in names and other.name in names[: names.index(own.name)]


def take_over(queue: Queue, seqs: Sequence[int], limit: int, claimant: Claimant) -> Steps[None]:
    """Resolves the marked messages `seqs`, which a claim for up to `limit` messages has met and
    locked.

    Afterwards each of them is unmarked, and either has a slot or is deferred. Other waiting jobs of
    the same keys may get slots too.
    """
    now: int = yield NOW
    names = {name for _, name, _ in (yield Statement(SELECT_KEYS, (json.dumps(seqs),)))}
    keys = yield from admission.lock_keys(sorted(names))
    targets = yield from _targets(keys, queue, claimant)
    wanted = [(key.name, targets[key].id, limit) for key in keys]
    found = yield from admission.select_each(admission.SELECT_NEXT_IN, wanted)
    waiting = {
        key: [WaitingJob(*row) for row in rows] for key, rows in zip(keys, found, strict=True)
    }
    losers: list[tuple[KeyState, UnstartedJob]] = []
    unused = set()
    for key, unstarted in zip(keys, (yield from admission.unstarted_jobs(keys)), strict=True):
        if unstarted:
            unused.add(key.name)
        if targets[key] is queue:
            others = yield from _exposed(unstarted, queue, claimant, now)
        else:
            others = [job for job in unstarted if job.queue_id == queue.id]
        if (jobs := waiting[key]) and key.free_for(jobs[0]) + len(others) > 0:
            losers += [(key, job) for job in others[: max(len(jobs) - key.free_for(jobs[0]), 0)]]
    yield from admission.evict(losers, standby=True)
    chosen = [(key, job) for key, jobs in waiting.items() for job in key.fitting(jobs)]
    yield from admission.give_slots(chosen, {job.seq for _, job in chosen})
    yield from admission.admit({key.name for key, _ in (*losers, *chosen)}, claiming=queue.id)
    refused = yield from _unmark(seqs, missed=claimant.worker)
    yield from follow_ups.retry("limit", [key.name for key in keys if key.skipped])
    # A slot that this claim could not take stays unused if no worker claims from the other queue,
    # so check it again when its reservation ends.
    yield from follow_ups.record("limit", refused & unused, at=now + admission.RESERVED_MS)


def _targets(
    keys: Sequence[KeyState], own: Queue, claimant: Claimant
) -> Steps[dict[KeyState, Queue]]:
    """Returns, for each key, the queue whose jobs should get its slots."""
    targets = dict.fromkeys(keys, own)
    if claimant.strict_order:
        for key, job in (yield from admission.best_of_queues(keys)):
            if claimant.prefers(other := (yield QueueById(job.queue_id)), targets[key]):
                targets[key] = other
    return targets


def _exposed(
    unstarted: Sequence[UnstartedJob], own: Queue, claimant: Claimant, now: int
) -> Steps[list[UnstartedJob]]:
    """Returns the unstarted jobs in other queues whose slots this claim may take."""
    exposed = []
    for job in unstarted:
        if job.queue_id != own.id and (job.kept_until <= now or job.queue_name in claimant.queues):
            other = (yield QueueById(job.queue_id)) if claimant.strict_order else None
            if not claimant.prefers(other, own):
                exposed.append(job)
    return exposed


def _unmark(seqs: Sequence[int], *, missed: bool) -> Steps[set[str]]:
    """Removes the marks, defers the jobs that got no slot, and returns their keys. With `missed`,
    their next slots will be reserved for them; see `admission.RESERVED_MS`."""
    rows = yield Statement(SELECT_KEYS, (json.dumps(seqs),))
    yield Many(admission.SET_STANDBY, [(0, json.dumps(seqs))])
    if left := {seq: key for seq, key, phase in rows if phase == "limited"}:
        yield Many(admission.SET_ASIDE, [(json.dumps([*left]),)])
        if missed:
            yield Many(admission.SET_PHASE, [("limited", 1, json.dumps([*left]))])
    return {*left.values()}
