"""Advances a test's clock over the delays that keep a job from finishing."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.engine.effects import LIMIT_SLOT_DUE
from mqlite.engine.maintenance.due_times import list_due_work
from mqlite.engine.messages.views.readiness import find_heads
from mqlite.requests.resumable import ListSteps
from mqlite.types.jobs import MAX_JOBS_PER_PAGE, Job, JobState

_RATE_LIMIT_STEP_MS: Final = 1000
"""The clock advances in multiples of this when a job is delayed but has no due time of its own. A
job that waits for a rate limit is an example."""
_WAITING_STATES: Final[tuple[JobState, ...]] = ("scheduled", "limited", "blocked", "queued")
"""The states in which a job cannot run yet.

- "scheduled": the job waits for its due time.
- "limited": the job waits because of a concurrency or rate limit.
- "blocked": the job waits for other jobs or for a signal.
- "queued": the job may wait for an earlier message of its FIFO group.
"""


def skip_next_delay(mq: Embedded, job_id: str, deadline: int) -> bool:
    """Advances the clock to the next time at which the job can make progress. Returns False if
    the job has finished, or if there is no such time before the deadline."""
    clock = mq.clock
    if mq.get_job(job_id).finished or not isinstance(clock, ManualClock):
        return False
    now = clock.now()
    due_times = {*_find_due_times(mq, job_id)}
    if 0 in due_times:
        due_times.remove(0)
        due_times.add(_find_next_step(mq, now, deadline))
    if not due_times or min(due_times) > deadline:
        return False
    clock.set(max(min(due_times), now))
    mq.maintain()  # makes the jobs that are now due ready to run
    return True


def _find_next_step(mq: Embedded, now: int, deadline: int) -> int:
    """Returns the time at which to check a limited job again.

    If a limit will free a slot, this leaves out the steps in which nothing is due. Unrelated work
    counts too, so that a periodic task, for example, still runs on time while the job waits.
    """
    due_work = mq.core.store.run(list_due_work())
    steps = 1
    if any(work.kind == LIMIT_SLOT_DUE for work in due_work):
        wait_ms = min(work.at for work in due_work) - now
        steps_until_due = -(-wait_ms // _RATE_LIMIT_STEP_MS)  # rounded up
        steps = max(1, min(steps_until_due, (deadline - now) // _RATE_LIMIT_STEP_MS))
    return now + steps * _RATE_LIMIT_STEP_MS


def _find_due_times(mq: Embedded, job_id: str) -> Generator[int]:
    """Yields the due times of the delayed work that the job `job_id` might be waiting for, and 0
    for each limited job. Advancing the clock may let that work run.

    The search covers the job's workflow. A job can also wait for its child jobs, or for the head of
    its FIFO group, so the search covers their workflows too.
    """
    seen_ids = set()
    pending_ids = [job_id]
    while pending_ids:
        current_id = pending_ids.pop()
        if current_id in seen_ids:
            continue
        seen_ids.add(current_id)
        seqs = []
        for state in _WAITING_STATES:
            for job in _list_workflow_jobs(mq, current_id, state):
                seen_ids.add(job.id)
                if state == "queued":
                    seqs.append(job.seq_number)
                elif state == "blocked":
                    pending_ids += _awaited_child_ids(mq, job)
                else:
                    yield job.due_at_ms
        for head_id, due_at in mq.core.store.run(find_heads(seqs)) if seqs else ():
            if head_id:
                pending_ids.append(head_id)
            elif due_at:
                yield due_at


def _list_workflow_jobs(mq: Embedded, job_id: str, state: JobState) -> Generator[Job]:
    """Yields the jobs of a workflow that are in `state`."""
    before_seq = 0
    while page := mq.list_jobs(
        workflow=job_id, state=state, before_seq=before_seq, limit=MAX_JOBS_PER_PAGE
    ):
        yield from page
        before_seq = page[-1].seq_number


def _awaited_child_ids(mq: Embedded, blocked_job: Job) -> list[str]:
    """Returns the ids of the unfinished child jobs for which this job waits."""
    if blocked_job.waiting_for:  # the job waits for its dependencies, not for children
        return []
    # A job's children are stored under the name of the step (the `gather` call) that started them.
    waiting_step = mq.do(ListSteps(id=blocked_job.id, limit=1)).waiting
    if not waiting_step:
        return []
    children = mq.list_children(blocked_job, waiting_step.name)
    return [child.id for child in children if not child.finished]
