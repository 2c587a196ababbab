"""Lists and searches jobs, newest first.

The filters by workflow, state and queue have indexes, each of which yields a superset of the
matching jobs. A search reads a *window* from each such index: the next N sequence numbers (`seq`,
which a job shares with its message). It then examines the window that reaches furthest back,
because that index skips the most jobs. So the cost depends on the most selective filter.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. In SQL, no-ops such as `+seq` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from itertools import chain
from typing import Final

import msgspec

from mqlite.engine.catalog import SELECT_QUEUES, require_queue, resolve_queue
from mqlite.engine.jobs import job_arguments
from mqlite.engine.jobs.job_tracking import JOB_COLUMNS, JOBS_WITH_MESSAGES, job_from_row
from mqlite.engine.messages import browse
from mqlite.engine.names import check_choice, check_name
from mqlite.engine.state import fifo
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Statement, operation
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import DEFAULT_JOBS_PER_PAGE, JOB_STATES, MAX_JOBS_PER_PAGE, Job, JobPage

MAX_EXAMINED_JOBS: Final = 10_000
_MAX_WINDOW: Final = 2_000
"""A search starts with a window of about one page, and quadruples it up to this size."""
_MESSAGE_STATES: Final = {
    "scheduled": "scheduled",
    "queued": "active",
    "running": "locked",
    "deferred": "deferred",
}
"""An unblocked, unfinished job (phase "open") has the state of its message. This maps those job
states to message states."""

SELECT_NEWEST_JOBS_BY_INDEX: Final = {
    by: Sql.no_lock(
        f"SELECT seq FROM mqlite_jobs WHERE {condition} AND seq < ? ORDER BY seq DESC LIMIT ?"
    )
    for by, condition in {
        # A workflow is a set of jobs connected by dependencies. Its index covers only jobs with a
        # follower or a predecessor, so the query must repeat that condition.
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
    SELECT {job_arguments.READ_SIZE_SQL}, {JOB_COLUMNS} FROM {JOBS_WITH_MESSAGES}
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


@operation(read_only=True)
def list_jobs(wanted: JobFilter, before: int, limit: int) -> OperationSteps[list[Job]]:
    """Like `find_jobs`, but with no limit on the number of jobs examined."""
    return (yield from _search(wanted, before, limit, MAX_INT64)).jobs


@operation(read_only=True)
def find_jobs(wanted: JobFilter, before: int, limit: int) -> OperationSteps[JobPage]:
    """Returns the matches among the next `MAX_EXAMINED_JOBS` jobs. Raises InvalidArgument, and NotFound
    if the queue does not exist and has no retained jobs."""
    return (yield from _search(wanted, before, limit, MAX_EXAMINED_JOBS))


def _search(
    wanted: JobFilter, before_seq: int, limit: int, max_examined: int
) -> OperationSteps[JobPage]:
    """Reads windows of candidates below the sequence number `before_seq` (0 for the newest), and
    filters them. It stops when the page is full, `max_examined` is reached, or the byte budget for
    arguments is used up."""
    for field in ("queue", "workflow"):
        if name := getattr(wanted, field):
            check_name(name, field)
    if wanted.state:
        check_choice("state", wanted.state, JOB_STATES)
    limit = min(limit, MAX_JOBS_PER_PAGE) if limit > 0 else DEFAULT_JOBS_PER_PAGE
    page = JobPage(next_before_seq=before_seq or MAX_INT64)
    window_size, error_substring = limit + 1, wanted.error.casefold()
    argument_bytes: dict[int, int] = {}
    budget = job_arguments.MAX_BYTES_PER_LISTING
    while (
        page.next_before_seq
        and len(page.jobs) < limit
        and page.examined < max_examined
        and budget > 0
    ):
        seqs = yield from _candidates(
            wanted, page.next_before_seq, window_size, narrow=page.examined > 0
        )
        rows = yield Statement(SELECT_CANDIDATES, (json.dumps(seqs), wanted.queue, wanted.task))
        jobs = [job_from_row(row[1:]) for row in rows]
        argument_bytes |= {job.seq_number: row[0] for job, row in zip(jobs, rows, strict=True)}
        jobs = [
            j
            for j in jobs
            if wanted.state in ("", j.state) and error_substring in j.error.casefold()
        ]
        jobs.sort(key=lambda job: -job.seq_number)
        # A window that is not full is the last one, which 0 signals.
        page.next_before_seq = seqs[-1] if len(seqs) == window_size else 0
        if wanted.arguments:
            loaded, budget = yield from _read_arguments(jobs, argument_bytes, budget)
            # If the byte budget ran out, the next page continues after the last job loaded.
            if loaded < len(jobs):
                page.next_before_seq = jobs[loaded - 1].seq_number
            jobs = [
                job
                for job in jobs[:loaded]
                if job_arguments.arguments_contain(job, wanted.arguments)
            ]
        page.jobs += jobs
        page.examined += sum(seq >= page.next_before_seq for seq in seqs)
        window_size = max(min(4 * window_size, _MAX_WINDOW), window_size)
    if len(page.jobs) > limit:
        del page.jobs[limit:]
        page.next_before_seq = page.jobs[-1].seq_number
    if not wanted.arguments:
        loaded, _ = yield from _read_arguments(page.jobs, argument_bytes, budget)
        for job in page.jobs[loaded:]:
            job.arguments_cut = argument_bytes[job.seq_number] > 0
    # An empty result may mean that the queue is unknown, in which case `require_queue` raises
    # NotFound.
    any_job = Statement(SELECT_NEWEST_JOBS_BY_INDEX["queue"], (wanted.queue, MAX_INT64, 1))
    if wanted.queue and not page.jobs and not (yield any_job):
        yield from require_queue(wanted.queue)
    return page


def _read_arguments(
    jobs: list[Job], argument_bytes: dict[int, int], budget: int
) -> OperationSteps[tuple[int, int]]:
    """Loads the arguments of the jobs in order, until the byte budget is used up. Returns the
    number of jobs loaded and the remaining budget."""
    loaded = 0
    while loaded < len(jobs) and budget > 0:
        budget -= argument_bytes[jobs[loaded].seq_number]
        loaded += 1
    yield from job_arguments.load_arguments(
        [job for job in jobs[:loaded] if argument_bytes[job.seq_number]]
    )
    return loaded, budget


def _candidates(
    wanted: JobFilter, before: int, size: int, *, narrow: bool
) -> OperationSteps[list[int]]:
    """Returns the sequence numbers of the next `size` candidate jobs in descending order, or fewer
    at the end. With `narrow`, it also tries the message indexes, which costs statements for every
    queue."""
    phase = "" if wanted.state in _MESSAGE_STATES else wanted.state
    lookups = {"workflow": wanted.workflow, "phase": phase, "queue": wanted.queue}
    # Each source is a group of statements whose combined rows form one window.
    sources: list[tuple[Statement, ...]] = [
        (Statement(SELECT_NEWEST_JOBS_BY_INDEX[index_name], (key, before, size)),)
        for index_name, key in lookups.items()
        if key
    ] or [(Statement(SELECT_NEWEST_JOBS_BY_INDEX["number"], (0, before, size)),)]
    # A job without predecessors or followers is not in the workflow index, so look it up by id too.
    if wanted.workflow:
        sources[0] += (
            Statement(SELECT_NEWEST_JOBS_BY_INDEX["id"], (wanted.workflow, before, size)),
        )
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
    # All windows are full, so choose the one that reaches furthest back.
    return min(windows, key=lambda seqs: seqs[-1])
