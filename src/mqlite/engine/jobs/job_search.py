"""Lists and searches jobs, newest first.

Each filter field has an index that yields a superset of the matching jobs. A search reads a window
of the same size from each such index, and uses the window that reaches furthest back. So its cost
depends on the most selective field.

Terms:
- `seq`: the sequence number of a job's message, which is also the key of the job's row.
- workflow: a set of jobs connected by dependencies. `followed + step > 0` means that a job has a
  follower or a predecessor; the index of workflows covers only such jobs.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. In SQL, no-ops such as `+seq` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from itertools import chain
from typing import Final

import msgspec

from mqlite.engine.catalog import SELECT_QUEUES, existing_queue, resolve_queue
from mqlite.engine.jobs import job_arguments
from mqlite.engine.jobs.job_tracking import COLUMNS, JOBS, job_from_row
from mqlite.engine.messages import browse
from mqlite.engine.names import check_choice, check_name
from mqlite.engine.state import fifo
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Statement, Steps, operation
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import DEFAULT_LISTED, JOB_STATES, MAX_LISTED, Job, JobPage

MAX_EXAMINED: Final = 10_000
_MAX_WINDOW: Final = 2_000
"""The size to which the window grows."""
_MESSAGE_STATES: Final = {
    "scheduled": "scheduled",
    "queued": "active",
    "running": "locked",
    "deferred": "deferred",
}
"""An unblocked, unfinished job (phase "open") has the state of its message. This maps those job
states to message states."""

SELECT_LATEST: Final = {
    by: Sql.no_lock(
        f"SELECT seq FROM mqlite_jobs WHERE {condition} AND seq < ? ORDER BY seq DESC LIMIT ?"
    )
    for by, condition in {
        "workflow": "followed + step > 0"
        " AND workflow = (SELECT w.workflow FROM mqlite_jobs AS w WHERE w.job_id = ?)",
        "id": "job_id = ?",
        "phase": "phase = ? AND phase <> 'open'",
        "queue": "queue_name = ?",
        "number": "seq > ?",
    }.items()
}
"""For each index, selects the newest jobs. Parameters: the value to look up, an upper bound for the
sequence number, and a limit. "number" selects all jobs, and takes the value 0."""
SELECT_LOCKED: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE state = 'locked' AND +seq < ? ORDER BY +seq DESC LIMIT ?
""")
SELECT_CANDIDATES: Final = Sql.no_lock(f"""
    SELECT {job_arguments.BYTES_READ}, {COLUMNS} FROM {JOBS}
     WHERE j.seq IN (SELECT value FROM json_each(?)) AND ? IN ('', j.queue_name) AND ? IN ('', j.subject)
""")
"""Selects the given jobs, each preceded by the bytes that reading its arguments would cost. The
last two parameters filter by queue and by task; '' matches all."""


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
    """Reads windows of candidates below the sequence number `before` (0 for the newest), and
    filters them. It stops when the page is full, `max_examined` is reached, or the byte budget for
    arguments is used up."""
    for field in ("queue", "workflow"):
        if name := getattr(wanted, field):
            check_name(name, field)
    if wanted.state:
        check_choice("state", wanted.state, JOB_STATES)
    limit = min(limit, MAX_LISTED) if limit > 0 else DEFAULT_LISTED
    page = JobPage(next_before_seq=before or MAX_INT64)
    window, error = limit + 1, wanted.error.casefold()
    argument_bytes: dict[int, int] = {}
    budget = job_arguments.READ_BYTES
    while (
        page.next_before_seq
        and len(page.jobs) < limit
        and page.examined < max_examined
        and budget > 0
    ):
        seqs = yield from _candidates(
            wanted, page.next_before_seq, window, narrow=page.examined > 0
        )
        rows = yield Statement(SELECT_CANDIDATES, (json.dumps(seqs), wanted.queue, wanted.task))
        jobs = [job_from_row(row[1:]) for row in rows]
        argument_bytes |= {job.seq_number: row[0] for job, row in zip(jobs, rows, strict=True)}
        jobs = [j for j in jobs if wanted.state in ("", j.state) and error in j.error.casefold()]
        jobs.sort(key=lambda job: -job.seq_number)
        page.next_before_seq = seqs[-1] if len(seqs) == window else 0
        if wanted.arguments:
            loaded, budget = yield from _read_arguments(jobs, argument_bytes, budget)
            if loaded < len(jobs):
                page.next_before_seq = jobs[loaded - 1].seq_number
            jobs = [job for job in jobs[:loaded] if job_arguments.contain(job, wanted.arguments)]
        page.jobs += jobs
        page.examined += sum(seq >= page.next_before_seq for seq in seqs)
        window = max(min(4 * window, _MAX_WINDOW), window)
    if len(page.jobs) > limit:
        del page.jobs[limit:]
        page.next_before_seq = page.jobs[-1].seq_number
    if not wanted.arguments:
        loaded, _ = yield from _read_arguments(page.jobs, argument_bytes, budget)
        for job in page.jobs[loaded:]:
            job.arguments_cut = argument_bytes[job.seq_number] > 0
    # An empty result may mean that the queue is unknown, in which case `existing_queue` raises
    # NotFound.
    any_job = Statement(SELECT_LATEST["queue"], (wanted.queue, MAX_INT64, 1))
    if wanted.queue and not page.jobs and not (yield any_job):
        yield from existing_queue(wanted.queue)
    return page


def _read_arguments(
    jobs: list[Job], argument_bytes: dict[int, int], budget: int
) -> Steps[tuple[int, int]]:
    """Loads the arguments of the jobs in order, until the byte budget is used up. Returns the
    number of jobs loaded and the remaining budget."""
    loaded = 0
    while loaded < len(jobs) and budget > 0:
        budget -= argument_bytes[jobs[loaded].seq_number]
        loaded += 1
    yield from job_arguments.read([job for job in jobs[:loaded] if argument_bytes[job.seq_number]])
    return loaded, budget


def _candidates(wanted: JobFilter, before: int, size: int, *, narrow: bool) -> Steps[list[int]]:
    """Returns the sequence numbers of the next `size` candidate jobs in descending order, or fewer
    at the end. With `narrow`, it also tries the message indexes, which costs statements for every
    queue."""
    phase = "" if wanted.state in _MESSAGE_STATES else wanted.state
    lookups = {"workflow": wanted.workflow, "phase": phase, "queue": wanted.queue}
    sources: list[tuple[Statement, ...]] = [
        (Statement(SELECT_LATEST[index_name], (key, before, size)),)
        for index_name, key in lookups.items()
        if key
    ] or [(Statement(SELECT_LATEST["number"], (0, before, size)),)]
    # A job without predecessors or followers is not in the workflow index, so look it up by id too.
    if wanted.workflow:
        sources[0] += (Statement(SELECT_LATEST["id"], (wanted.workflow, before, size)),)
    if wanted.state == "running":
        sources.insert(0, (Statement(SELECT_LOCKED, (before, size)),))
    elif narrow and wanted.state in _MESSAGE_STATES:
        if wanted.queue:
            queue = yield from resolve_queue(wanted.queue)
            queue_ids = [queue.id] if queue else []
        else:
            queue_ids = [row[0] for row in (yield Statement(SELECT_QUEUES))]
        state_queries = [
            browse.SELECT_LATEST[index_range]
            for index_range in fifo.index_ranges((_MESSAGE_STATES[wanted.state],))
        ]
        if queue_ids:
            sources.append(
                tuple(
                    Statement(sql, (id_, before - 1, size))
                    for id_ in queue_ids
                    for sql in state_queries
                )
            )
    windows: list[list[int]] = []
    for source in sources:
        seqs = sorted({seq for (seq,) in chain.from_iterable((yield source))}, reverse=True)[:size]
        if len(seqs) < size:
            return seqs
        windows.append(seqs)
    return min(windows, key=lambda seqs: seqs[-1])
