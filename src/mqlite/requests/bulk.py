"""Requests that retry, cancel or delete all jobs and messages that match a filter.

Such an action is split into *steps*. Each step is one `BulkStep` request, which processes a bounded
number of messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypedDict, Unpack

from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator
from mqlite.requests.jobs import JobRef, resolve_job_id
from mqlite.types.activity import BulkProgress, FailureGroup
from mqlite.types.jobs import MAX_JOBS_PER_PAGE


class BulkStep(Request[BulkProgress]):
    """One step of an `action`: "retry", "cancel" or "delete". The client repeats the request with
    the `cursor` of each response, until a response has an empty cursor. `retry_matching` describes
    the filters and options."""

    action: str = ""
    queue: str = ""
    group: str = ""
    task: str = ""
    error: str = ""
    states: list[str] = []
    jobs_only: bool = False
    workflow: str = ""
    message_id: str = ""
    group_id: str = ""
    properties: dict[str, str] = {}
    expr: str = ""
    dry_run: bool = False
    cursor: str = ""
    restore: bool = False


class BulkOptions(TypedDict, total=False):
    """The filters and options of a bulk action; see `retry_matching`."""

    queue: str
    group: FailureGroup | str
    task: str
    error: str
    state: str | Iterable[str]
    jobs_only: bool
    workflow: JobRef
    message_id: str
    group_id: str
    properties: dict[str, str]
    expr: str
    dry_run: bool
    restore: bool
    progress: Callable[[BulkProgress], object]


def retry_matching(**options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Retry the matching failed jobs, and redrive the matching dead letters; returns how many.
    Matching jobs and messages that are waiting for a retry become due immediately.

    All given filters must match, and at least one is required:

    - `queue` and `task`.
    - `group`: a result of `failure_groups`, or its id.
    - `error`: text in the latest error, ignoring case.
    - `state`: one or more states of jobs or messages.
    - `jobs_only`: ignore plain messages.
    - `workflow`: the jobs that are connected to this job.
    - `message_id`, `group_id`, `properties` and `expr`, as in `peek`.

    With `restore`, it also restores the dependents that a job's failure canceled, as `retry_job`
    does. Otherwise they stay canceled, and `progress` gets their ids.

    It works in transactions of up to 500 messages, oldest first, and ignores messages that arrive
    meanwhile. `progress` is called with the totals after each step. A `dry_run` only counts. Raises
    NotFound.
    """
    return (yield from _run_steps("retry", options))


def cancel_matching(**options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Cancel the unfinished jobs and messages that match, as `cancel_job` does; returns how many.
    Failed jobs and dead letters are unchanged. Takes the options of `retry_matching`."""
    return (yield from _run_steps("cancel", options))


def delete_matching(**options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Delete the messages that match, with their jobs; returns how many. Finished jobs are deleted
    too if `jobs_only` is true, or if `state` includes `completed` or `canceled`. Takes the options
    of `retry_matching`."""
    return (yield from _run_steps("delete", options))


def _run_steps(action: str, options: BulkOptions) -> RequestGenerator[int]:
    """Sends the steps of an action until it is finished, and returns the total count."""
    request = _first_step(action, options)
    progress = options.get("progress")
    if progress is not None and not callable(progress):
        raise InvalidArgument(f"progress must be a function, got {type(progress).__name__}")
    total = BulkProgress()
    while True:
        step_progress: BulkProgress = yield request
        total = _add_progress(total, step_progress)
        if progress is not None:
            progress(total)
        if not step_progress.cursor:
            return total.count
        request.cursor = step_progress.cursor


def _add_progress(total: BulkProgress, step: BulkProgress) -> BulkProgress:
    """Adds a step's progress to the total.

    A job that depends on several failed jobs is restored only by the step that retries the last of
    them. Earlier steps have listed that job in `still_canceled`, so it is removed from the list
    here.
    """
    restored = {*step.restored}
    unrestored = (id_ for id_ in total.still_canceled + step.still_canceled if id_ not in restored)
    return BulkProgress(
        examined=total.examined + step.examined,
        count=total.count + step.count,
        cursor=step.cursor,
        restored=tuple(dict.fromkeys(total.restored + step.restored))[:MAX_JOBS_PER_PAGE],
        still_canceled=tuple(dict.fromkeys(unrestored))[:MAX_JOBS_PER_PAGE],
    )


def _first_step(action: str, options: BulkOptions) -> BulkStep:
    checks.check_known_keys(options, BulkOptions, "option")
    queue, group, state = options.get("queue", ""), options.get("group", ""), options.get("state")
    if isinstance(group, FailureGroup):
        if not group.id:
            raise InvalidArgument("this group combines several others: select by task or error")
        queue, group = queue or group.queue, group.id
    states = [state] if isinstance(state, str) else checks.validate_collection(state or (), "state")
    return BulkStep(
        action=action,
        queue=checks.validate_text(queue, "queue"),
        group=checks.validate_text(group, "group"),
        task=checks.validate_text(options.get("task", ""), "task"),
        error=checks.validate_text(options.get("error", ""), "error"),
        states=[checks.validate_text(each, "state") for each in states],
        jobs_only=checks.validate_bool(options.get("jobs_only", False), "jobs_only"),
        workflow=resolve_job_id(options.get("workflow", ""), "workflow"),
        message_id=checks.validate_text(options.get("message_id", ""), "message_id"),
        group_id=checks.validate_text(options.get("group_id", ""), "group_id"),
        properties=checks.validate_properties(options.get("properties", {})),
        expr=checks.validate_text(options.get("expr", ""), "expr"),
        dry_run=checks.validate_bool(options.get("dry_run", False), "dry_run"),
        restore=checks.validate_bool(options.get("restore", False), "restore"),
    )
