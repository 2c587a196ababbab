"""The `mqlite jobs` commands.

A *workflow* is a set of jobs that depend on each other, and a job's `step` is its stage in that
workflow. *Saved steps* are unrelated to those stages: they are the results and waits that one
resumable job has stored.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any, Final

import msgspec

import mqlite
from mqlite.cli import streams
from mqlite.cli.activity.steps import SavedSteps, get_awaited_signal_name
from mqlite.cli.command import (
    DURATION,
    POSITIVE_INTEGER,
    Integer,
    OneOf,
    flag,
    option,
    positional,
    session_command,
)
from mqlite.cli.connect import CommandContext
from mqlite.cli.deadletters import print_still_canceled_note
from mqlite.cli.messages import content_options, read_body, read_fields
from mqlite.cli.output import format_fields, format_value
from mqlite.cli.streams import CommandError
from mqlite.cli.times import format_time, parse_future_time
from mqlite.errors import PermissionDenied
from mqlite.queue import MQ
from mqlite.requests.checks import parse_json_or_text
from mqlite.types.jobs import (
    JOB_STATES,
    MAX_CONCURRENCY_OR_RATE,
    MAX_JOBS_PER_PAGE,
    Job,
    JobState,
    Limit,
)

_ID: Final = positional("job_id", "<id>")
_LIMIT_VALUE: Final = Integer(1, MAX_CONCURRENCY_OR_RATE)
_MAX_ARGUMENT_CHARS: Final = 80
_MAX_JOBS_PER_STEP: Final = 10
_DISPLAY_RANKS: Final = {"failed": -3, "running": -2, "canceled": -1, "completed": 1}
"""Decides which jobs are shown when a list of jobs must be cut: those whose state has the lowest
rank. States that are not listed have rank 0."""


@session_command(
    "jobs enqueue",
    help="Enqueue a job and print its id. The body is given as for send.",
)
@positional("queue", "<queue>")
@positional("words", "<body>...", nargs=-1, required=False)
@option("--id", default="", help="job id; an existing id enqueues nothing (default: a UUID)")
@option("--at", metavar="time", help="not before this RFC 3339 time, or duration from now")
@option("--after", multiple=True, metavar="id", help="a job to be completed first; may be repeated")
@option("--unique", default="", metavar="key", help="skip if a job with this key is unfinished")
@option("--debounce", type=DURATION, help="with --unique: run once, this long after the last")
@option("--max-debounce", type=DURATION, help="with --debounce: at most this long after the first")
@option(
    "--limit-key", default="", metavar="key", help="the key that --concurrency and --rate apply to"
)
@option("--concurrency", type=_LIMIT_VALUE, help="maximum concurrent jobs with the key")
@option("--rate", type=_LIMIT_VALUE, help="maximum attempts with the key in each --per")
@option("--per", type=DURATION, help="the period of --rate (default: 1m)")
@option("--ttl", type=DURATION, help="time to live, from when it is due and not blocked")
@option("--retain", type=DURATION, help="keep the finished job this long (default: 1d)")
@flag("--drop-arguments", help="do not show the body with the job, or keep it afterwards")
@content_options
def enqueue(
    session: CommandContext, queue: str, words: tuple[str, ...], at: str | None, **flags: Any
) -> None:
    fields = read_fields(flags)
    fields |= {name: flags[name] for name in ("id", "after", "unique", "ttl", "retain")}
    fields |= {name: flags[name] for name in ("debounce", "max_debounce")}
    fields["keep_arguments"] = not flags["drop_arguments"]
    due = None if at is None else parse_future_time(at, "--at", time.time_ns() // 1_000_000)
    limit, body = _read_limit(flags), read_body(words, flags)
    with session.connect() as mq:
        job = mq.enqueue(queue, body, at=due, limit=limit, **fields)
    _print_outcome(session, "jobs-enqueue", job)


def _read_limit(flags: dict[str, Any]) -> Limit | None:
    bounds = {name: flags[name] for name in ("concurrency", "rate", "per") if flags[name]}
    if "per" in bounds and "rate" not in bounds:
        raise CommandError("--per is the period of --rate, which is missing")
    if bool(bounds) != bool(flags["limit_key"]):
        raise CommandError("a limit needs --limit-key, and --concurrency, --rate or both")
    return mqlite.limit(flags["limit_key"], **bounds) if bounds else None


def _print_outcome(session: CommandContext, action: str, job: Job) -> None:
    if session.out.is_json:
        session.out.print_json(job)
    else:
        dependent_ids = {"restored": job.restored, "still_canceled": job.still_canceled}
        details = format_fields({name: str(len(ids) or "") for name, ids in dependent_ids.items()})
        details += format_fields({"duplicate": "true" if job.duplicate else "", "error": job.error})
        session.out.print_ok(
            f"action={action} id={format_value(job.id)} state={job.state}{details}"
        )


@session_command(
    "jobs list",
    help="List the jobs that match all given flags, newest first.",
)
@option("--queue", default="", help="only jobs in this queue")
@option("--state", type=OneOf(*JOB_STATES), help=f"only this state: {', '.join(JOB_STATES)}")
@option("--workflow", default="", metavar="id", help="only the workflow of this job")
@option("--task", default="", help="only this task (the subject)")
@option("--error", default="", metavar="text", help="only if the error contains this")
@option("--arguments", default="", metavar="text", help="only if the arguments contain this")
@option(
    "--before", type=POSITIVE_INTEGER, metavar="seq", help="continue below this sequence number"
)
@option("--limit", type=Integer(1, MAX_JOBS_PER_PAGE), default=20, help="at most this many")
def list_jobs(
    session: CommandContext,
    queue: str,
    state: JobState | None,
    workflow: str,
    task: str,
    error: str,
    arguments: str,
    before: int | None,
    limit: int,
) -> None:
    with session.connect() as mq:
        filters: Any = {"state": state, "workflow": workflow, "before_seq": before or 0}
        search: Any = {"task": task, "error": error, "arguments": arguments}
        # Only `find_jobs` can search by task, error or arguments. One of its pages may have fewer
        # matches than requested, so it is called until there are enough or no jobs are left.
        searching = any(search.values())
        jobs = [] if searching else mq.list_jobs(queue, **filters, limit=limit)
        while searching and len(jobs) < limit:
            page = mq.find_jobs(queue, **search, **filters, limit=limit - len(jobs))
            jobs += page.jobs
            if not page.next_before_seq:
                break
            filters["before_seq"] = page.next_before_seq
        session.out.print_rows(
            jobs,
            lambda job: _job_line(job, get_awaited_signal_name(mq, job)),
            empty_text="(no jobs)",
        )
    if len(jobs) == limit:
        streams.print_note(f"there may be more: --before {jobs[-1].seq_number}")


def _job_line(job: Job, signal_name: str = "") -> str:
    values = {"queue": job.queue, "subject": job.subject, "awaits-signal": signal_name}
    values |= {**_status_fields(job), "error": job.error}
    return f"{job.state:<9} {format_value(job.id)}{format_fields(values)}{_arguments_text(job, _MAX_ARGUMENT_CHARS, ' arguments=')}"


def _arguments_text(job: Job, max_chars: int | None = None, prefix: str = "") -> str:
    """Returns `prefix` and the job's arguments, with "…" if they were cut; empty if it has none."""
    text = job.arguments[:max_chars]
    text += "…" if job.arguments_cut or text != job.arguments else ""
    return text and prefix + text


def _status_fields(job: Job) -> dict[str, str]:
    """Returns the output fields for a job's waits and progress. Those that do not apply are
    empty."""
    return {
        "due": format_time(job.due_at_ms) if job.due_at_ms else "",
        "waiting-for": str(job.waiting_for or ""),
        "limit-key": job.limit_key,
        "attempts": str(job.attempts or ""),
        "progress": f"{job.progress:.0%}" if job.progress and job.state != "completed" else "",
        "note": job.note,
    }


@session_command(
    "jobs show",
    help="Show a job's arguments, state, result or error, saved steps, children and workflow.",
)
@_ID
def show(session: CommandContext, job_id: str) -> None:
    with session.connect() as mq:
        job = mq.get_job(job_id)
        try:
            workflow, saved = _workflow(mq, job), SavedSteps.read(mq, job)
        except PermissionDenied:  # A `send` key may read a job by its id, but not list jobs.
            workflow, saved = [job], SavedSteps()
            streams.print_note(
                "its arguments, its steps and other jobs of its workflow are shown only with the permission listen"
            )
    if session.out.is_json:
        session.out.print_json(
            msgspec.to_builtins(job) | msgspec.to_builtins(saved) | {"workflow": workflow}
        )
        return
    for name, value in (_detail_fields(job) | {"waiting": saved.describe_wait()}).items():
        for number, line in enumerate(value.splitlines()):
            session.out.print_line(f"{'' if number else name:<12} {line}")
    for line in saved.format_lines(lambda children: _job_lines(children, job)):
        session.out.print_line(line)
    if len(workflow) > 1:
        for line in _workflow_lines(workflow, job):
            session.out.print_line(line)


def _workflow(mq: MQ, job: Job) -> list[Job]:
    """Returns all jobs of a job's workflow, sorted by step and then by age."""
    jobs: list[Job] = []
    while True:
        before = jobs[-1].seq_number if jobs else 0
        jobs += (page := mq.list_jobs(workflow=job, before_seq=before, limit=MAX_JOBS_PER_PAGE))
        if len(page) < MAX_JOBS_PER_PAGE:
            return sorted(jobs, key=lambda each: (each.step, each.seq_number))


def _detail_fields(job: Job) -> dict[str, str]:
    after = job.after[:_MAX_JOBS_PER_STEP]
    if omitted_count := len(job.after) - len(after):
        after.append(f"and {omitted_count} more")
    return {
        "id": job.id,
        "state": job.state,
        "queue": job.queue,
        "seq": str(job.seq_number),
        "subject": job.subject,
        "arguments": _arguments_text(job),
        "enqueued": format_time(job.enqueued_at_ms),
        "finished": format_time(job.finished_at_ms) if job.finished else "",
        "after": "\n".join(after),
        **_status_fields(job),
        "result": "" if job.result is None else msgspec.json.encode(job.result).decode(),
        "error": job.error,
    }


def _workflow_lines(workflow: list[Job], selected: Job) -> Iterator[str]:
    steps: dict[int, list[Job]] = defaultdict(list)
    for job in workflow:
        steps[job.step].append(job)
    for step, jobs in steps.items():
        states = Counter(job.state for job in jobs)
        yield ""
        yield f"step {step + 1}: " + ", ".join(f"{n} {state}" for state, n in states.items())
        yield from _job_lines(jobs, selected)


def _job_lines(jobs: list[Job], selected: Job) -> Iterator[str]:
    """Yields a line for each job. A long list is cut, keeping the `selected` job and the jobs most
    likely to block it."""
    if omitted_count := max(len(jobs) - _MAX_JOBS_PER_STEP, 0):
        jobs = sorted(
            jobs, key=lambda job: (job.id != selected.id, _DISPLAY_RANKS.get(job.state, 0))
        )
    for job in jobs[:_MAX_JOBS_PER_STEP]:
        yield f"{'*' if job.id == selected.id else ' '} {_job_line(job)}"
    if omitted_count:
        yield f"  and {omitted_count} more"


@session_command(
    "jobs wait",
    help="Wait for a job, and print its result as JSON. Fails if the job fails or is canceled.",
)
@_ID
@option("--timeout", type=DURATION, help="stop waiting; the job continues (default: never)")
def wait(session: CommandContext, job_id: str, timeout: str | None) -> None:
    with session.connect() as mq:
        session.out.print_json(mq.wait_job(job_id, timeout=timeout))


@session_command(
    "jobs signal",
    help="Send a job the signal that it waits for, or will wait for. The value is JSON, or else a"
    " text. Fails if the job has completed.",
)
@_ID
@positional("name", "<name>")
@positional("value", "[<value>]", required=False)
def signal(session: CommandContext, job_id: str, name: str, value: str | None) -> None:
    decoded = None if value is None else parse_json_or_text(value, "the value")
    with session.connect() as mq:
        job = mq.signal_job(job_id, name, decoded)
    # `duplicate` means that the job already had a signal with this name.
    if job.state == "completed" and not job.duplicate:
        raise CommandError(f"job {job.id} is already completed, so the signal has no effect")
    _print_outcome(session, "jobs-signal", job)
    if job.finished and not job.duplicate:
        streams.print_note(
            f"the signal is stored, but the job is {job.state}: it needs a retry to run"
        )


@session_command(
    "jobs retry",
    help="Retry a failed job, and restore the dependents that its failure has canceled.",
)
@_ID
def retry(session: CommandContext, job_id: str) -> None:
    with session.connect() as mq:
        job = mq.retry_job(job_id)
    _print_outcome(session, "jobs-retry", job)
    print_still_canceled_note(job.still_canceled, "'mqlite jobs show' lists their workflow")


@session_command(
    "jobs cancel",
    help="Cancel a job, even a running one, and its dependents. Fails if it has already"
    " completed or failed.",
)
@_ID
@option("--reason", default="", help="reason; stored as the job's error")
def cancel(session: CommandContext, job_id: str, reason: str) -> None:
    with session.connect() as mq:
        job = mq.cancel_job(job_id, reason)
    if job.state != "canceled":
        raise CommandError(f"job {job.id} has already {job.state}")
    _print_outcome(session, "jobs-cancel", job)
