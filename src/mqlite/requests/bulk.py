"""Requests that retry, cancel or delete all jobs and messages that match a filter.

A filter can match very many messages, and one long transaction would block other writers. So a bulk
action is split into *steps*. Each step is one `BulkStep` request, which processes a bounded number
of messages.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypedDict, Unpack

from msgspec.structs import replace

from mqlite.errors import InvalidArgument
from mqlite.requests import checks, name_checks, task_facts
from mqlite.requests.activity import ListWorkers
from mqlite.requests.base import PollPause, Request, RequestGenerator
from mqlite.requests.jobs import JobRef, TaskRef, resolve_job_id, resolve_task_name
from mqlite.requests.schedules import list_schedules
from mqlite.runtime.safe_logging import get_logger
from mqlite.runtime.user_warnings import warn_at_user_code
from mqlite.types.activity import JOBS_REMAIN_WARNING, BulkProgress, FailureGroup
from mqlite.types.integers import Int64
from mqlite.types.jobs import CLEANUP_PROPERTY, MAX_JOBS_PER_PAGE
from mqlite.types.limits import MAX_PRIORITY

_WITHOUT_CLEANUPS: Final = f'"{CLEANUP_PROPERTY}" not in properties'
_MAX_NAMED_JOBS: Final = 10
_MAX_PASSES: Final = 20
_STOP_POLL_S: Final = 0.5
_MAX_STOP_WAIT_S: Final = 60


class BulkStep(Request[BulkProgress]):
    """One step of a bulk action. `action` is "retry", "cancel", "delete" or "update".

    Each response has a `cursor`, which marks where the step stopped. The client passes that cursor
    in the next request. An empty cursor in a response means that the action is finished.

    `retry_matching` describes the other fields.
    """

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
    job: str = ""
    reason: str = ""
    priority: Int64 | None = None


class BulkOptions(TypedDict, total=False):
    """The filters and options of a bulk action; see `retry_matching`."""

    queue: str
    group: FailureGroup | str
    task: TaskRef
    error: str
    state: str | Iterable[str]
    jobs_only: bool
    job: JobRef
    workflow: JobRef
    message_id: str
    group_id: str
    properties: dict[str, str]
    expr: str
    dry_run: bool
    restore: bool
    reason: str
    until_empty: bool
    progress: Callable[[BulkProgress], object]


def retry_matching(**options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Retry the failed jobs and messages that match the filters, and return how many there were.

    A failed message is a dead letter, and retrying it (a *redrive*) returns it to its queue.
    Matching jobs and messages that are still waiting for an automatic retry become due immediately.
    Children that only canceled or deleted parents wanted are left out, with a warning.

    Give at least one filter. A job or message must match all the given filters:

    - `queue`: the name of its queue.
    - `task`: its task, or the name of that.
    - `group`: a group of similar failures. Pass an item from `failure_groups`, or the item's id.
    - `error`: text that its latest error contains, ignoring case.
    - `state`: its state, or a list of allowed states.
    - `jobs_only`: if true, messages that carry no job never match.
    - `job`: one job, or its id. It implies `jobs_only`.
    - `workflow`: a job. The filter selects the jobs that are linked to this job by dependencies,
      and the children that they created. It implies `jobs_only`.
    - `message_id`, `group_id` and `properties`: the values that the message was sent with.
      `group_id` is the message's FIFO group, and is unrelated to `group`.
    - `expr`: a filter expression, as in `peek`.

    The other options are:

    - `restore`: when a job fails, the jobs that depend on it are canceled. If `restore` is true,
      the retry also undoes these cancellations. Otherwise the dependent jobs stay canceled. It also
      retries, and counts, the failed children of a matching parent that still waits.
    - `dry_run`: if true, return the number that a run would, and change nothing.
    - `progress`: a function that is called with the totals so far after each transaction. The
      totals include the ids of the dependent jobs that were restored or are still canceled, the
      `spared` jobs and any `warning`. Without `progress`, these two are logged and warned of.

    Each transaction processes up to 500 messages, oldest first. Messages that arrive during the
    call are ignored. Raises NotFound.
    """
    return (yield from _run_steps("retry", options))


def cancel_matching(**options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Cancel the unfinished jobs and messages that match, as `cancel_job` does; returns how many.
    Failed jobs and dead letters are unchanged. Takes the options of `retry_matching`, and a
    `reason`, which becomes each job's error. Warns if it matches `on_cancel` jobs."""
    return (yield from _run_steps("cancel", options))


def delete_matching(**options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Delete the messages that match, with their jobs; returns how many. Finished jobs are deleted
    too if `jobs_only` is true, or if `state` includes `completed` or `canceled`. A job that an
    unselected job needs is spared. Takes the options of `retry_matching`.

    Warns if matching jobs have appeared meanwhile. With `until_empty`, the call deletes those too,
    and waits up to a minute for the deleted jobs that are running, because they may enqueue more.
    """
    return (yield from _run_steps("delete", options))


def update_matching(*, priority: int, **options: Unpack[BulkOptions]) -> RequestGenerator[int]:
    """Set the priority of the waiting and failed jobs and messages that match; returns how many.
    Takes the options of `retry_matching`."""
    checks.validate_integer(priority, "priority", -MAX_PRIORITY, MAX_PRIORITY)
    return (yield from _run_steps("update", options, priority))


def _run_steps(
    action: str, options: BulkOptions, priority: int | None = None
) -> RequestGenerator[int]:
    """Sends the steps of an action until it is finished, and returns the total count."""
    request = _first_step(action, options)
    request.priority = priority
    progress = options.get("progress")
    if progress is not None and not callable(progress):
        raise InvalidArgument(f"progress must be a function, got {type(progress).__name__}")
    until_empty = checks.validate_bool(options.get("until_empty", False), "until_empty")
    if until_empty and action != "delete":
        raise InvalidArgument(f"until_empty is an option of delete, not of {action}")
    run = _delete_until_empty if until_empty else _run_pass
    total = yield from run(request, BulkProgress(), progress or (lambda _: None))
    yield from _log_hints(request, total)
    if progress is None and total.spared:
        get_logger("mqlite").warning("%s", describe_spared(total.spared))
    if progress is None and total.warning:
        warn_at_user_code(describe_warning(total))
    return total.count


def _run_pass(
    request: BulkStep, total: BulkProgress, report: Callable[[BulkProgress], object]
) -> RequestGenerator[BulkProgress]:
    """Goes through the matches once, and returns the new totals."""
    while True:
        total = _add_progress(total, (yield replace(request, cursor=total.cursor)))
        if total.cleanups and not total.cursor:
            total = replace(total, warning=_join_warnings(total.warning, _describe_cleanups(total)))
        report(total)
        if not total.cursor:
            return total


def _describe_cleanups(total: BulkProgress) -> str:
    return (
        f"the matches include {total.cleanups} on_cancel job(s) of earlier cancels, and a canceled"
        f" cleanup does not run; to leave them out, add the filter expression '{_WITHOUT_CLEANUPS}'"
    )


def _delete_until_empty(
    request: BulkStep, total: BulkProgress, report: Callable[[BulkProgress], object]
) -> RequestGenerator[BulkProgress]:
    """Repeats a delete until a pass finds nothing, and warns of whatever may add matches later."""

    def without_remaining(totals: BulkProgress) -> BulkProgress:
        return replace(totals, warning=totals.warning.replace(JOBS_REMAIN_WARNING, "").strip("; "))

    problems = []
    for _ in range(_MAX_PASSES):
        count_before = total.count
        total = yield from _run_pass(
            request, replace(total, spared=()), lambda totals: report(without_remaining(totals))
        )
        is_empty = total.count == count_before and JOBS_REMAIN_WARNING not in total.warning
        total = without_remaining(total)
        if is_empty or request.dry_run:
            break
        total = replace(total, stopping=(yield from _wait_until_stopped(total.stopping)))
        if total.stopping:
            problems.append(
                "matching jobs may remain; repeat the delete when its jobs have stopped"
            )
            break
    else:
        problems.append("matching jobs remain, because they keep arriving; stop their producer")
    problems += yield from _describe_schedules(request)
    total = replace(total, warning=_join_warnings(total.warning, "; ".join(problems)))
    report(total)
    return total


def _wait_until_stopped(job_ids: tuple[str, ...]) -> RequestGenerator[tuple[str, ...]]:
    """Returns the jobs that workers may still be running at the end of the wait."""
    if not job_ids:
        return ()
    # An earlier heartbeat does not show a job that has only just started.
    earlier = {(worker.id, worker.last_heartbeat_ms) for worker in (yield ListWorkers())}
    for _ in range(int(_MAX_STOP_WAIT_S / _STOP_POLL_S)):
        workers = [worker for worker in (yield ListWorkers()) if worker.state != "dead"]
        running = {job.job_id for worker in workers for job in worker.running} & {*job_ids}
        if not running and earlier.isdisjoint((w.id, w.last_heartbeat_ms) for w in workers):
            return ()
        yield PollPause(_STOP_POLL_S)
    return tuple(sorted(running)) or job_ids


def _describe_schedules(request: BulkStep) -> RequestGenerator[list[str]]:
    """Names the schedules that store the selected properties, and will enqueue more such jobs."""
    schedules = (yield from list_schedules()) if request.properties else []
    return [
        "a schedule has these properties too: "
        + shlex.join(["mqlite", "schedules", "delete", each.name, "--queue", each.queue])
        for each in schedules
        if request.properties.items() <= each.message.properties.items()
        and request.queue in ("", each.queue)
        and request.task in ("", each.message.subject)
    ][:_MAX_NAMED_JOBS]


def _log_hints(request: BulkStep, total: BulkProgress) -> RequestGenerator[None]:
    hints = []
    if not (total.count or total.spared or total.orphaned):
        hints = [f"the filter matched nothing to {request.action}"]
        hints += yield from name_checks.get_filter_hints(
            request.task, request.properties, request.job, request.workflow
        )
    for alias in (yield from task_facts.get_other_names(request.task)) if request.task else ():
        if not (yield from name_checks.get_hint("task", alias)):
            hints.append(f"this task also has jobs under the name {alias!r}, which are left out")
    if total.stopping:
        hints.append(f"these deleted jobs may still be running: {_name(total.stopping)}")
    name_checks.log_hint(*hints)


def describe_spared(ids: Sequence[str]) -> str:
    return f"these jobs are spared, because an unselected job needs them: {_name(ids)}"


def describe_warning(total: BulkProgress) -> str:
    return f"{total.warning}: {_name(total.orphaned)}" if total.orphaned else total.warning


def _name(ids: Sequence[str]) -> str:
    more = ", and more" if ids[_MAX_NAMED_JOBS:] else ""
    return ", ".join(map(repr, ids[:_MAX_NAMED_JOBS])) + more


def _add_progress(total: BulkProgress, step: BulkProgress) -> BulkProgress:
    """Adds a step's progress to the total.

    Suppose that job C was canceled because it depends on the failed jobs A and B. The step that
    retries A lists C in `still_canceled`. A later step retries B, and lists C in `restored`. The
    total must then no longer list C in `still_canceled`.
    """
    restored = {*step.restored}
    unrestored = (id_ for id_ in total.still_canceled + step.still_canceled if id_ not in restored)
    return BulkProgress(
        examined=total.examined + step.examined,
        count=total.count + step.count,
        cursor=step.cursor,
        restored=tuple(dict.fromkeys(total.restored + step.restored))[:MAX_JOBS_PER_PAGE],
        still_canceled=tuple(dict.fromkeys(unrestored))[:MAX_JOBS_PER_PAGE],
        spared=tuple(dict.fromkeys(total.spared + step.spared))[:MAX_JOBS_PER_PAGE],
        warning=_join_warnings(total.warning, step.warning),
        orphaned=(total.orphaned + step.orphaned)[:MAX_JOBS_PER_PAGE],
        stopping=(total.stopping + step.stopping)[:MAX_JOBS_PER_PAGE],
        cleanups=total.cleanups + step.cleanups,
    )


def _join_warnings(earlier: str, new: str) -> str:
    return earlier if new in earlier else "; ".join(filter(None, (earlier, new)))


def _first_step(action: str, options: BulkOptions) -> BulkStep:
    if "arguments" in options:
        raise InvalidArgument(
            "a search in arguments is too loose for an action; select by properties or job"
        )
    if options.get("job") == "":
        raise InvalidArgument("job must not be empty")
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
        task=resolve_task_name(options.get("task", ""), "task"),
        error=checks.validate_text(options.get("error", ""), "error"),
        states=[checks.validate_text(each, "state") for each in states],
        jobs_only=checks.validate_bool(options.get("jobs_only", False), "jobs_only"),
        job=resolve_job_id(options.get("job", ""), "job"),
        workflow=resolve_job_id(options.get("workflow", ""), "workflow"),
        message_id=checks.validate_text(options.get("message_id", ""), "message_id"),
        group_id=checks.validate_text(options.get("group_id", ""), "group_id"),
        properties=checks.validate_job_properties(options.get("properties", {})),
        expr=checks.validate_text(options.get("expr", ""), "expr"),
        dry_run=checks.validate_bool(options.get("dry_run", False), "dry_run"),
        restore=checks.validate_bool(options.get("restore", False), "restore"),
        reason=checks.validate_text(options.get("reason", ""), "reason"),
    )
