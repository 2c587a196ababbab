"""Lists and searches jobs, newest first.

Each job has a sequence number, `seq`, which is higher for newer jobs. A search returns one page of
jobs at a time. The page's `next_before_seq` says below which number the next page starts.

A search can filter by several fields at once, such as state and queue. But each database index
covers only one field, and the best index is not known in advance. So a search repeats these steps
until the page is full:

1. From each usable index, read the sequence numbers of the next few jobs. Such a list is a
   *window*.
2. Keep the window that ends at the lowest number. A matching job is in every usable index, so no
   window misses a match. But [90, 50, 10] gets further than [99, 98, 97] for the same work.
3. Check the jobs of that window against the whole filter. The next round starts below the window's
   last number.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from itertools import chain
from typing import Final

import msgspec

from mqlite.engine.catalog import SELECT_QUEUES, require_queue, resolve_queue
from mqlite.engine.jobs import job_arguments
from mqlite.engine.jobs.job_tracking import JOB_COLUMNS, JOBS_WITH_MESSAGES, job_from_row
from mqlite.engine.messages.views import paging
from mqlite.engine.names import check_choice, check_name
from mqlite.engine.state import state_ranges
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Statement, operation
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import DEFAULT_JOBS_PER_PAGE, JOB_STATES, MAX_JOBS_PER_PAGE, Job, JobPage

MAX_EXAMINED_JOBS: Final = 10_000
_MAX_WINDOW_SIZE: Final = 2_000
"""The first window holds about one page. Each later one is four times as large, up to this size."""
_NO_NEXT_PAGE: Final = 0
"""The `next_before_seq` of the last page."""
_MESSAGE_STATE_BY_JOB_STATE: Final = {
    "scheduled": "scheduled",
    "queued": "active",
    "running": "locked",
    "deferred": "deferred",
}
"""An unfinished job travels through its queue as a message. This maps the job's state to the state
of that message.

For these four states, the column `mqlite_jobs.phase` only says 'open', so a search must look at the
message. Every other job state is stored directly in `phase`.
"""

_WORKFLOW_NUMBER: Final = (
    "coalesce(?, (SELECT w.workflow FROM mqlite_jobs AS w WHERE w.job_id = ?))"
)
"""SQL for the number that the jobs of a workflow share. Parameters: that number, or NULL to look it
up, and the id of any job in the workflow."""

SELECT_NEWEST_JOBS_BY_INDEX: Final = {
    index_name: Sql.no_lock(
        f"SELECT seq FROM mqlite_jobs WHERE {condition} AND seq < ? ORDER BY seq DESC LIMIT ?"
    )
    for index_name, condition in {
        # A workflow is a set of jobs connected by dependencies. Its index is partial: it covers
        # only jobs that have a successor (`followed` is 1) or a predecessor (`step` is above 0).
        # The query must repeat that condition, or the planner cannot use the index.
        "workflow": f"followed + step > 0 AND workflow = {_WORKFLOW_NUMBER}",
        "id": "job_id = ?",
        "phase": "phase = ? AND phase <> 'open'",
        "queue": "queue_name = ?",
        "number": "seq > ?",  # the primary key, used as `seq > 0` to scan all jobs
    }.items()
}
"""For each index of `mqlite_jobs`, the statement that reads a window. Parameters: the values to look
up, an exclusive upper bound for `seq`, and the window's size."""
SELECT_LOCKED: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE state = 'locked' AND +seq < ? ORDER BY +seq DESC LIMIT ?
""")
"""Reads a window of running jobs, whose messages are locked by a worker. Writing `+seq` keeps the
query planner from using an index on `seq`, which would be slower here."""
SELECT_CANDIDATES: Final = Sql.no_lock(f"""
    SELECT {job_arguments.READ_SIZE_SQL}, {JOB_COLUMNS} FROM {JOBS_WITH_MESSAGES}
     WHERE j.seq IN (SELECT value FROM json_each(?)) AND ? IN ('', j.queue_name) AND ? IN ('', j.subject)
""")
"""Selects the given jobs. The first column is the number of bytes needed to read the job's
arguments. The last two parameters filter by queue and by task; '' matches all."""
SELECT_IN_WORKFLOW: Final = Sql.no_lock(f"""
    SELECT seq FROM mqlite_jobs
     WHERE seq IN (SELECT value FROM json_each(?)) AND workflow + 0 = {_WORKFLOW_NUMBER}
""")
"""Selects those of the given jobs that belong to a workflow. `+ 0` makes the query planner look the
jobs up by `seq`."""

_WindowQuery = tuple[Statement, ...]
"""Statements that select sequence numbers, and whose combined rows form one window."""


class JobFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Which jobs to list. An empty field matches every job."""

    queue: str = ""
    state: str = ""
    workflow: str = ""
    """The id of any job in the workflow."""
    workflow_number: int | None = None
    """The number of that workflow, if known. It still finds the workflow after that job has been
    deleted."""
    task: str = ""
    error: str = ""
    """A substring of the job's error, ignoring case."""
    arguments: str = ""
    """A substring of the job's arguments, ignoring case."""


class _ArgumentLoader:
    """Loads the arguments of jobs. Arguments can be large, so each search has a budget of bytes
    that it may read."""

    def __init__(self) -> None:
        self.remaining_bytes = job_arguments.MAX_BYTES_PER_LISTING
        self.size_by_seq: dict[int, int] = {}
        """The bytes that loading each examined job's arguments would cost."""

    def load(self, jobs: list[Job]) -> OperationSteps[int]:
        """Loads the jobs' arguments in order until the budget is used up, and returns for how many
        jobs it did so."""
        count = 0
        while count < len(jobs) and self.remaining_bytes > 0:
            self.remaining_bytes -= self.size_by_seq[jobs[count].seq_number]
            count += 1
        yield from job_arguments.load_arguments(
            [job for job in jobs[:count] if self.size_by_seq[job.seq_number]]
        )
        return count


@operation(read_only=True)
def list_jobs(job_filter: JobFilter, before_seq: int, limit: int) -> OperationSteps[list[Job]]:
    """Like `find_jobs`, but with no limit on the number of jobs examined."""
    page = yield from _search(job_filter, before_seq, limit, max_examined=MAX_INT64)
    return page.jobs


@operation(read_only=True)
def find_jobs(job_filter: JobFilter, before_seq: int, limit: int) -> OperationSteps[JobPage]:
    """Returns a page of up to `limit` matching jobs whose sequence numbers are below `before_seq`.

    Pass 0 as `before_seq` to start at the newest job. The search stops after examining about
    `MAX_EXAMINED_JOBS` jobs, so a page can be short even though more matches exist.

    Raises InvalidArgument for an invalid filter. Raises NotFound if the filter names a queue that
    neither exists nor has any stored jobs.
    """
    return (yield from _search(job_filter, before_seq, limit, max_examined=MAX_EXAMINED_JOBS))


def select_in_workflow(
    seqs: list[int], job_id: str, workflow_number: int | None
) -> OperationSteps[list[int]]:
    """Returns those of `seqs` that belong to the workflow of the job `job_id`. `JobFilter` explains
    `workflow_number`."""
    rows = yield Statement(SELECT_IN_WORKFLOW, (json.dumps(seqs), workflow_number, job_id))
    return [seq for (seq,) in rows]


def _search(
    job_filter: JobFilter, before_seq: int, limit: int, max_examined: int
) -> OperationSteps[JobPage]:
    _check_filter(job_filter)
    limit = min(limit, MAX_JOBS_PER_PAGE) if limit > 0 else DEFAULT_JOBS_PER_PAGE
    page = JobPage(next_before_seq=before_seq or MAX_INT64)
    loader = _ArgumentLoader()
    window_size = limit + 1  # the extra job shows whether there is another page
    while (
        page.next_before_seq != _NO_NEXT_PAGE
        and len(page.jobs) < limit
        and page.examined < max_examined
        and loader.remaining_bytes > 0
    ):
        yield from _extend_page(page, job_filter, window_size, loader)
        # Quadruple the window up to its maximum, but never shrink it.
        window_size = max(min(4 * window_size, _MAX_WINDOW_SIZE), window_size)
    if len(page.jobs) > limit:  # leave the surplus for the next page
        del page.jobs[limit:]
        page.next_before_seq = page.jobs[-1].seq_number
    # Load the page's arguments, unless the search had to load them for its filter.
    if not job_filter.arguments:
        loaded_count = yield from loader.load(page.jobs)
        for job in page.jobs[loaded_count:]:  # over the budget: mark the arguments as incomplete
            job.arguments_cut = loader.size_by_seq[job.seq_number] > 0
    if job_filter.queue and not page.jobs:
        yield from _check_queue_is_known(job_filter.queue)
    return page


def _check_filter(job_filter: JobFilter) -> None:
    if job_filter.queue:
        check_name(job_filter.queue, "queue")
    if job_filter.workflow:
        check_name(job_filter.workflow, "workflow")
    if job_filter.state:
        check_choice("state", job_filter.state, JOB_STATES)


def _check_queue_is_known(name: str) -> OperationSteps[None]:
    """Raises NotFound if no queue and no job has this queue name. Jobs can outlive their queue."""
    newest_job_rows = yield Statement(SELECT_NEWEST_JOBS_BY_INDEX["queue"], (name, MAX_INT64, 1))
    if not newest_job_rows:
        yield from require_queue(name)


def _extend_page(
    page: JobPage, job_filter: JobFilter, window_size: int, loader: _ArgumentLoader
) -> OperationSteps[None]:
    """Examines the next window, adds its matches to the page, and updates `next_before_seq`."""
    # The indexes of `mqlite_messages` can find jobs by state, but reading them takes separate
    # statements for each queue. So use them only if the first window has not filled the page.
    window = yield from _read_best_window(
        job_filter, page.next_before_seq, window_size, use_message_indexes=page.examined > 0
    )
    matches = yield from _read_jobs_matching_columns(window, job_filter, loader)
    page.next_before_seq = window[-1] if len(window) == window_size else _NO_NEXT_PAGE
    if job_filter.arguments:
        loaded_count = yield from loader.load(matches)
        if loaded_count < len(matches):
            # The byte budget ran out, so the next page continues after the last job loaded.
            page.next_before_seq = matches[loaded_count - 1].seq_number
        matches = [
            job
            for job in matches[:loaded_count]
            if job_arguments.arguments_contain(job, job_filter.arguments)
        ]
    page.jobs += matches
    # Jobs below `next_before_seq` are left for the next page, so they do not count as examined.
    page.examined += sum(seq >= page.next_before_seq for seq in window)


def _read_jobs_matching_columns(
    window: list[int], job_filter: JobFilter, loader: _ArgumentLoader
) -> OperationSteps[list[Job]]:
    """Returns the window's jobs that match every field of the filter except `arguments`, newest
    first. Also records the size of each match's arguments in `loader`."""
    if job_filter.workflow:
        window = yield from select_in_workflow(
            window, job_filter.workflow, job_filter.workflow_number
        )
    rows = yield Statement(
        SELECT_CANDIDATES, (json.dumps(window), job_filter.queue, job_filter.task)
    )
    error_substring = job_filter.error.casefold()
    matches = []
    for argument_bytes, *job_columns in rows:
        job = job_from_row(tuple(job_columns))
        if job_filter.state in ("", job.state) and error_substring in job.error.casefold():
            loader.size_by_seq[job.seq_number] = argument_bytes
            matches.append(job)
    return sorted(matches, key=lambda job: -job.seq_number)


def _read_best_window(
    job_filter: JobFilter, before_seq: int, size: int, *, use_message_indexes: bool
) -> OperationSteps[list[int]]:
    """Returns the window that reaches furthest back: the sequence numbers of the next `size`
    candidate jobs, in descending order. It is shorter if no more candidates remain."""
    queries = _job_index_queries(job_filter, before_seq, size)
    if job_filter.state == "running":
        queries.insert(0, (Statement(SELECT_LOCKED, (before_seq, size)),))
    elif use_message_indexes and job_filter.state in _MESSAGE_STATE_BY_JOB_STATE:
        message_query = yield from _message_index_query(job_filter, before_seq, size)
        if message_query:
            queries.append(message_query)
    full_windows: list[list[int]] = []
    for query in queries:
        rows_per_statement = yield query
        seqs = {seq for (seq,) in chain.from_iterable(rows_per_statement)}
        window = sorted(seqs, reverse=True)[:size]
        if len(window) < size:  # this window holds all remaining candidates
            return window
        full_windows.append(window)
    return min(full_windows, key=lambda window: window[-1])


def _job_index_queries(job_filter: JobFilter, before_seq: int, size: int) -> list[_WindowQuery]:
    """Returns a query for each index of `mqlite_jobs` that the filter can use."""

    def select(index_name: str, *values: str | int | None) -> Statement:
        return Statement(SELECT_NEWEST_JOBS_BY_INDEX[index_name], (*values, before_seq, size))

    queries: list[_WindowQuery] = []
    if job_filter.workflow:
        # A job that is connected to no other is not in the workflow index, so look up its id too.
        connected = select("workflow", job_filter.workflow_number, job_filter.workflow)
        queries.append((connected, select("id", job_filter.workflow)))
    if job_filter.state and job_filter.state not in _MESSAGE_STATE_BY_JOB_STATE:
        queries.append((select("phase", job_filter.state),))
    if job_filter.queue:
        queries.append((select("queue", job_filter.queue),))
    # If the filter can use no index, scan all jobs by their sequence number.
    return queries or [(select("number", 0),)]


def _message_index_query(
    job_filter: JobFilter, before_seq: int, size: int
) -> OperationSteps[_WindowQuery]:
    """Returns a query for the newest messages in the filter's state, in its queue or in all queues.
    The query is empty if there is no such queue."""
    if job_filter.queue:
        queue = yield from resolve_queue(job_filter.queue)
        queue_ids = [queue.id] if queue else []
    else:
        queue_ids = [queue_id for queue_id, *_ in (yield Statement(SELECT_QUEUES))]
    message_state = _MESSAGE_STATE_BY_JOB_STATE[job_filter.state]
    index_ranges = [*state_ranges.index_ranges((message_state,))]
    max_seq = before_seq - 1
    return tuple(
        Statement(paging.SELECT_LATEST[index_range], (queue_id, max_seq, size))
        for queue_id in queue_ids
        for index_range in index_ranges
    )
