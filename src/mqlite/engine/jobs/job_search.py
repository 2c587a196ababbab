"""Lists and searches jobs, newest first.

Each filter field has an index that yields a superset of the matching jobs. A search reads a window
of the same size from each such index, and uses the window that reaches furthest back. So its cost
depends on the most selective field.
"""

from __future__ import annotations

import json
from itertools import chain
from typing import Final

import msgspec

from mqlite.engine.catalog import SELECT_QUEUES, existing_queue, resolve_queue
from mqlite.engine.jobs import job_arguments
from mqlite.engine.jobs.job_tracking import COLUMNS, JOBS, job_in
from mqlite.engine.messages import browse
from mqlite.engine.names import check_choice, check_name
from mqlite.engine.state import fifo
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Statement, Steps, operation
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import DEFAULT_LISTED, JOB_STATES, MAX_LISTED, Job, JobPage

MAX_EXAMINED: Final = 10_000
_WINDOW: Final = 2_000
_OPEN: Final = {
    "scheduled": "scheduled",
    "queued": "active",
    "running": "locked",
    "deferred": "deferred",
}
"""An unblocked, unfinished job (phase "open") has the state of its message. This maps those job
states to message states."""

SELECT_LATEST: Final = {
    by: Sql.no_lock(
        f"SELECT seq FROM mqlite_jobs WHERE {found} AND seq < ? ORDER BY seq DESC LIMIT ?"
    )
    for by, found in {
        "workflow": "followed + step > 0"
        " AND workflow = (SELECT w.workflow FROM mqlite_jobs AS w WHERE w.job_id = ?)",
        "id": "job_id = ?",
        "phase": "phase = ? AND phase <> 'open'",
        "queue": "queue_name = ?",
        "number": "seq > ?",
    }.items()
}
SELECT_LOCKED: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE state = 'locked' AND +seq < ? ORDER BY +seq DESC LIMIT ?
""")
SELECT_THESE: Final = Sql.no_lock(f"""
    SELECT {job_arguments.COST}, {COLUMNS} FROM {JOBS}
     WHERE j.seq IN (SELECT value FROM json_each(?)) AND ? IN ('', j.queue_name) AND ? IN ('', j.subject)
""")


class JobFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Which jobs to list. An empty field matches every job. `error` and `arguments` match
    substrings, ignoring case."""

    queue: str = ""
    state: str = ""
    workflow: str = ""
    task: str = ""
    error: str = ""
    arguments: str = ""


@operation(reads=True)
def list_jobs(wanted: JobFilter, before: int, limit: int) -> Steps[list[Job]]:
    """Like `find_jobs`, but with no limit on the number of jobs examined."""
    return (yield from _search(wanted, before, limit, MAX_INT64)).jobs


@operation(reads=True)
def find_jobs(wanted: JobFilter, before: int, limit: int) -> Steps[JobPage]:
    """Returns the matches among the next `MAX_EXAMINED` jobs. Raises InvalidArgument, and NotFound
    if the queue does not exist and has no retained jobs."""
    return (yield from _search(wanted, before, limit, MAX_EXAMINED))


def _search(wanted: JobFilter, before: int, limit: int, max_examined: int) -> Steps[JobPage]:
    for field in ("queue", "workflow"):
        if name := getattr(wanted, field):
            check_name(name, field)
    if wanted.state:
        check_choice("state", wanted.state, JOB_STATES)
    limit = min(limit, MAX_LISTED) if limit > 0 else DEFAULT_LISTED
    page = JobPage(next_before_seq=before or MAX_INT64)
    size, error = limit + 1, wanted.error.casefold()
    costs: dict[int, int] = {}
    budget = job_arguments.READ_BYTES
    while (
        page.next_before_seq
        and len(page.jobs) < limit
        and page.examined < max_examined
        and budget > 0
    ):
        seqs = yield from _candidates(wanted, page.next_before_seq, size, narrow=page.examined > 0)
        rows = yield Statement(SELECT_THESE, (json.dumps(seqs), wanted.queue, wanted.task))
        jobs = [job_in(row[1:]) for row in rows]
        costs |= {job.seq_number: row[0] for job, row in zip(jobs, rows, strict=True)}
        jobs = [j for j in jobs if wanted.state in ("", j.state) and error in j.error.casefold()]
        jobs.sort(key=lambda job: -job.seq_number)
        page.next_before_seq = seqs[-1] if len(seqs) == size else 0
        if wanted.arguments:
            read, budget = yield from _read_arguments(jobs, costs, budget)
            if read < len(jobs):
                page.next_before_seq = jobs[read - 1].seq_number
            jobs = [job for job in jobs[:read] if job_arguments.contain(job, wanted.arguments)]
        page.jobs += jobs
        page.examined += sum(seq >= page.next_before_seq for seq in seqs)
        size = max(min(4 * size, _WINDOW), size)
    if len(page.jobs) > limit:
        del page.jobs[limit:]
        page.next_before_seq = page.jobs[-1].seq_number
    if not wanted.arguments:
        read, _ = yield from _read_arguments(page.jobs, costs, budget)
        for job in page.jobs[read:]:
            job.arguments_cut = costs[job.seq_number] > 0
    any_job = Statement(SELECT_LATEST["queue"], (wanted.queue, MAX_INT64, 1))
    if wanted.queue and not page.jobs and not (yield any_job):
        yield from existing_queue(wanted.queue)
    return page


def _read_arguments(jobs: list[Job], costs: dict[int, int], budget: int) -> Steps[tuple[int, int]]:
    """Loads the arguments of the jobs in order, until the byte budget is used up. Returns the
    number of jobs loaded and the remaining budget."""
    read = 0
    while read < len(jobs) and budget > 0:
        budget -= costs[jobs[read].seq_number]
        read += 1
    yield from job_arguments.read([job for job in jobs[:read] if costs[job.seq_number]])
    return read, budget


def _candidates(wanted: JobFilter, before: int, size: int, *, narrow: bool) -> Steps[list[int]]:
    """Returns the sequence numbers of the next `size` candidate jobs in descending order, or fewer
    at the end. With `narrow`, it also tries the message indexes, which costs statements for every
    queue."""
    phase = "" if wanted.state in _OPEN else wanted.state
    keys = {"workflow": wanted.workflow, "phase": phase, "queue": wanted.queue}
    sources: list[tuple[Statement, ...]] = [
        (Statement(SELECT_LATEST[by], (key, before, size)),) for by, key in keys.items() if key
    ] or [(Statement(SELECT_LATEST["number"], (0, before, size)),)]
    # A job without predecessors or followers is not in the workflow index, so look it up by id too.
    if wanted.workflow:
        sources[0] += (Statement(SELECT_LATEST["id"], (wanted.workflow, before, size)),)
    if wanted.state == "running":
        sources.insert(0, (Statement(SELECT_LOCKED, (before, size)),))
    elif narrow and wanted.state in _OPEN:
        if wanted.queue:
            queue = yield from resolve_queue(wanted.queue)
            ids = [queue.id] if queue else []
        else:
            ids = [row[0] for row in (yield Statement(SELECT_QUEUES))]
        places = [
            browse.SELECT_LATEST[place] for place in fifo.index_ranges((_OPEN[wanted.state],))
        ]
        if ids:
            sources.append(
                tuple(Statement(s, (id_, before - 1, size)) for id_ in ids for s in places)
            )
    windows: list[list[int]] = []
    for source in sources:
        seqs = sorted({seq for (seq,) in chain.from_iterable((yield source))}, reverse=True)[:size]
        if len(seqs) < size:
            return seqs
        windows.append(seqs)
    return min(windows, key=lambda seqs: seqs[-1])
