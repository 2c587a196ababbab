"""Commands that pause tasks, override limits and update jobs."""

from __future__ import annotations

from typing import Any

from mqlite.cli import streams
from mqlite.cli.activity.tasks import get_declared_tasks
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields, format_value
from mqlite.cli.parsing.parameter_types import DURATION, Integer
from mqlite.cli.parsing.parameters import flag, option, positional
from mqlite.cli.times import format_time
from mqlite.requests.checks import parse_json, to_positive_ms
from mqlite.requests.controls import names_of
from mqlite.types.controls import LimitInfo, LimitOverride, PausedTask
from mqlite.types.jobs import MAX_CONCURRENCY_OR_RATE
from mqlite.types.limits import MAX_PRIORITY


@session_command("tasks pause", help="Hold a task's present and future jobs. Running jobs finish.")
@positional("name", "<task>")
def pause(session: CommandSession, name: str) -> None:
    task = get_declared_tasks().get(name, name)
    with session.connect_existing() as mq:
        mq.pause_task(task)
        held = sum(each.held for each in mq.list_paused_tasks() if each.name in names_of(task))
    session.out.print_confirmation(action="tasks-pause", task=name, held=held)
    if aliases := names_of(task)[1:]:
        streams.print_note(f"its aliases are paused too: {', '.join(map(format_value, aliases))}")


@session_command("tasks resume", help="Let a paused task's jobs run.")
@positional("name", "<task>")
def resume(session: CommandSession, name: str) -> None:
    with session.connect_existing() as mq:
        mq.resume_task(get_declared_tasks().get(name, name))
    session.out.print_confirmation(action="tasks-resume", task=name)


@session_command("tasks paused", help="List the paused tasks.")
def list_paused(session: CommandSession) -> None:
    with session.connect_existing() as mq:
        session.out.print_rows(mq.list_paused_tasks(), _format_task, empty_text="(no paused tasks)")


def _format_task(task: PausedTask) -> str:
    fields = {"since": format_time(task.changed_at_ms), "by": task.changed_by}
    return f"{format_value(task.name)} held={task.held}{format_fields(fields)}"


@session_command(
    "limits set",
    help="Override a limit for waiting and new jobs. Whatever is not given stays as it is.",
)
@positional("key", "<key>")
@option(
    "--concurrency",
    type=Integer(1, MAX_CONCURRENCY_OR_RATE),
    help="how many jobs may run concurrently",
)
@option(
    "--rate",
    type=Integer(1, MAX_CONCURRENCY_OR_RATE),
    help="how many attempts may start in each period",
)
@option("--per", type=DURATION, help="the period of --rate (default: the current one, or 1m)")
@flag("--pause", help="start no job until --resume")
@option("--pause-for", type=DURATION, help="start no job for at least this long")
@flag("--resume", help="end the pause")
def set_limit(session: CommandSession, key: str, **given: Any) -> None:
    if sum(bool(given[name]) for name in ("pause", "pause_for", "resume")) > 1:
        raise streams.CommandError("give only one of --pause, --pause-for and --resume")
    to_positive_ms(given["pause_for"], "--pause-for")  # The method would accept 0.
    paused = False if given["resume"] else given["pause"] or given["pause_for"]
    with session.connect_existing() as mq:
        mq.set_limit(
            key,
            concurrency=given["concurrency"],
            rate=given["rate"],
            per=given["per"],
            paused=paused,
        )
    session.out.print_confirmation(action="limits-set", key=key)


@session_command("limits reset", help="Remove a limit's override and pause.")
@positional("key", "<key>")
def reset_limit(session: CommandSession, key: str) -> None:
    with session.connect_existing() as mq:
        mq.reset_limit(key)
    session.out.print_confirmation(action="limits-reset", key=key)


@session_command("limits list", help="List the limit keys that are in use or overridden.")
def list_limits(session: CommandSession) -> None:
    with session.connect_existing() as mq:
        session.out.print_rows(mq.list_limits(), _format_limit, empty_text="(no limits)")


def _format_limit(limit: LimitInfo) -> str:
    fields = _number_fields(limit)
    if override := limit.override:
        fields |= {f"override-{name}": value for name, value in _number_fields(override).items()}
        fields["paused"] = "true" if override.paused else ""
        fields["until"] = format_time(override.paused_until_ms) if override.paused_until_ms else ""
        fields["by"] = override.changed_by
    fields["largest-shares"] = ",".join(
        f"{share.name or '-'}:{share.running + share.waiting}" for share in limit.shares
    )
    return f"{format_value(limit.key)} running={limit.running} waiting={limit.waiting}{format_fields(fields)}"


def _number_fields(limit: LimitInfo | LimitOverride) -> dict[str, str]:
    period = f"{limit.per_ms / 1000:.15g}s" if limit.per_ms else ""
    return {
        "concurrency": str(limit.concurrency or ""),
        "rate": str(limit.rate or ""),
        "per": period,
    }


@session_command(
    "jobs update",
    help="Correct a waiting or failed job. It keeps its id, steps, signals and dependents.",
)
@positional("job_id", "<id>")
@option("--kwargs", metavar="json", help="an object with the arguments to replace or add")
@option("--unset", multiple=True, metavar="name", help="remove this argument; may be repeated")
@option("--priority", type=Integer(-MAX_PRIORITY, MAX_PRIORITY), help="higher runs first")
@option("--at", metavar="time", help="earliest start: an RFC 3339 time, or a duration from now")
def update_job(session: CommandSession, job_id: str, kwargs: str | None, **changes: Any) -> None:
    arguments = None if kwargs is None else parse_json(kwargs, "--kwargs")
    get_declared_tasks()  # Importing them makes their secret parameters known.
    with session.connect_existing() as mq:
        job = mq.update_job(job_id, kwargs=arguments, **changes)
    if session.out.is_json:
        session.out.print_json(job)
    else:
        kept = {"kept-steps": ",".join(job.kept_steps), "kept-signals": ",".join(job.kept_signals)}
        session.out.print_ok(
            f"action=jobs-update id={format_value(job.id)} state={job.state}{format_fields(kept)}"
        )
    if job.finished:
        streams.print_note("the job stays failed until 'mqlite jobs retry'")
