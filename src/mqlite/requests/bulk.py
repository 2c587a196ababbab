"""Retrying, canceling or deleting all jobs and messages that match a filter, in bounded steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypedDict, Unpack

from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.requests.base import Asking, Request
from mqlite.requests.jobs import JobRef, id_of
from mqlite.types.activity import BulkProgress, FailureGroup
from mqlite.types.jobs import MAX_LISTED


class BulkStep(Request[BulkProgress]):
    """One step of an `action`: retry, cancel or delete. Send it again with the `cursor` of the
    response until that is empty."""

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
    """What a bulk action selects, and how it runs; see `retry_matching`."""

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


def retry_matching(**options: Unpack[BulkOptions]) -> Asking[int]:
    """Retry the dead letters that match, and those that wait for a retry; returns how many.

    All given filters must match, and at least one is required: `queue`; a `group` of `failure_groups`,
    or its id; `task`; `error`, a text in the latest error, in any case; `state`, of jobs or messages;
    `jobs_only`; the `workflow` of a job; and `message_id`, `group_id`, `properties` and `expr`, as in `peek`.

    With `restore`, it also restores the dependents that a job's failure has canceled, as `retry_job`
    does. Without, they stay canceled, and `progress` gets their ids.

    It works in transactions of up to 500 messages, oldest first, and leaves out those that arrive
    meanwhile. `progress` is called with the totals after each. A `dry_run` only counts. Raises
    NotFound."""
    return (yield from _steps("retry", options))


def cancel_matching(**options: Unpack[BulkOptions]) -> Asking[int]:
    """Cancel the unfinished jobs and messages that match, as `cancel_job` does; returns how many. Dead
    letters stay. Takes the options of `retry_matching`."""
    return (yield from _steps("cancel", options))


def delete_matching(**options: Unpack[BulkOptions]) -> Asking[int]:
    """Delete the messages that match, with their jobs; returns how many. Finished jobs are deleted too
    with `jobs_only`, or the state `completed` or `canceled`. Takes the options of `retry_matching`."""
    return (yield from _steps("delete", options))


def _steps(action: str, options: BulkOptions) -> Asking[int]:
    """Run an action to its end."""
    request = _first_step(action, options)
    progress = options.get("progress")
    if progress is not None and not callable(progress):
        raise InvalidArgument(f"progress must be a function, got {type(progress).__name__}")
    total = BulkProgress()
    while True:
        done: BulkProgress = yield request
        total = _sum(total, done)
        if progress is not None:
            progress(total)
        if not done.cursor:
            return total.count
        request.cursor = done.cursor


def _sum(total: BulkProgress, step: BulkProgress) -> BulkProgress:
    """A dependent of several failed jobs is restored only by the step that retries the last."""
    restored = {*step.restored}
    left = (id_ for id_ in total.still_canceled + step.still_canceled if id_ not in restored)
    return BulkProgress(
        examined=total.examined + step.examined,
        count=total.count + step.count,
        cursor=step.cursor,
        restored=tuple(dict.fromkeys(total.restored + step.restored))[:MAX_LISTED],
        still_canceled=tuple(dict.fromkeys(left))[:MAX_LISTED],
    )


def _first_step(action: str, options: BulkOptions) -> BulkStep:
    checks.check_known(options, BulkOptions, "option")
    queue, group, state = options.get("queue", ""), options.get("group", ""), options.get("state")
    if isinstance(group, FailureGroup):
        if not group.id:
            raise InvalidArgument("this group combines several others: select by task or error")
        queue, group = queue or group.queue, group.id
    states = [state] if isinstance(state, str) else checks.collection(state or (), "state")
    return BulkStep(
        action=action,
        queue=checks.text(queue, "queue"),
        group=checks.text(group, "group"),
        task=checks.text(options.get("task", ""), "task"),
        error=checks.text(options.get("error", ""), "error"),
        states=[checks.text(each, "state") for each in states],
        jobs_only=checks.flag(options.get("jobs_only", False), "jobs_only"),
        workflow=id_of(options.get("workflow", ""), "workflow"),
        message_id=checks.text(options.get("message_id", ""), "message_id"),
        group_id=checks.text(options.get("group_id", ""), "group_id"),
        properties=checks.properties(options.get("properties", {})),
        expr=checks.text(options.get("expr", ""), "expr"),
        dry_run=checks.flag(options.get("dry_run", False), "dry_run"),
        restore=checks.flag(options.get("restore", False), "restore"),
    )
