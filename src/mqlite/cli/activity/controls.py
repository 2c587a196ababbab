"""Commands that pause tasks and properties, override limits and update jobs."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from mqlite.api.operations import BaseMQ
from mqlite.cli import streams
from mqlite.cli.activity.tasks import get_declared_tasks
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields, format_value
from mqlite.cli.parsing.message_options import parse_properties
from mqlite.cli.parsing.parameter_types import DURATION, Integer
from mqlite.cli.parsing.parameters import combine_parameters, flag, option, positional
from mqlite.cli.times import format_time
from mqlite.errors import PermissionDenied
from mqlite.requests.checks import parse_json, to_positive_ms
from mqlite.requests.controls import names_of
from mqlite.types.controls import LimitInfo, LimitOverride, PausedProperty, PausedTask
from mqlite.types.jobs import MAX_CONCURRENCY_OR_RATE, MAX_QUOTA
from mqlite.types.limits import MAX_PRIORITY

_task_or_property: Final = combine_parameters(
    positional("name", "[<task>]", required=False),
    option("--prop", multiple=True, metavar="k=v", help="the jobs with this property instead"),
)


@session_command(
    "tasks pause",
    help="Hold the present and future jobs of a task or property. Running jobs finish.",
)
@_task_or_property
def pause(session: CommandSession, name: str | None, prop: tuple[str, ...]) -> None:
    if name is None or prop:
        _pause_property(session, *_parse_property(name, prop))
        return
    task = get_declared_tasks().get(name, name)
    with session.connect_existing() as mq:
        mq.pause_task(task)
        held = sum(each.held for each in mq.list_paused_tasks() if each.name in names_of(task))
    session.out.print_confirmation(action="tasks-pause", task=name, held=held)
    if aliases := names_of(task)[1:]:
        streams.print_note(f"its aliases are paused too: {', '.join(map(format_value, aliases))}")


def _pause_property(session: CommandSession, name: str, value: str) -> None:
    with session.connect_existing() as mq:
        mq.pause_property(name, value)
        paused = mq.list_paused_properties()
    held = sum(each.held for each in paused if (each.name, each.value) == (name, value))
    session.out.print_confirmation(action="tasks-pause", property=name, value=value, held=held)


@session_command("tasks resume", help="Let the jobs of a paused task or property run.")
@_task_or_property
def resume(session: CommandSession, name: str | None, prop: tuple[str, ...]) -> None:
    if name is None or prop:
        key, value = _parse_property(name, prop)
        with session.connect_existing() as mq:
            mq.resume_property(key, value)
        session.out.print_confirmation(action="tasks-resume", property=key, value=value)
        return
    with session.connect_existing() as mq:
        mq.resume_task(get_declared_tasks().get(name, name))
    session.out.print_confirmation(action="tasks-resume", task=name)


def _parse_property(task: str | None, prop: tuple[str, ...]) -> tuple[str, str]:
    """Refuses a combination, which a filter would read as "and", but a pause cannot express."""
    if task is not None or not prop:
        raise streams.CommandError("give either a <task> or --prop k=v")
    properties = parse_properties(prop)
    if len(prop) > 1 or "," in prop[0]:
        raise streams.CommandError("--prop takes one k=v here; run the command for each property")
    return properties.popitem()


@session_command("tasks paused", help="List the paused tasks and properties.")
@flag("--props", help="list only the properties, which JSON output otherwise leaves out")
def list_paused(session: CommandSession, props: bool) -> None:
    paused: list[PausedTask | PausedProperty] = []
    with session.connect_existing() as mq:
        if props:
            paused += mq.list_paused_properties()
        else:
            paused += mq.list_paused_tasks()
            paused += _list_properties_next_to_tasks(mq, is_json=session.out.is_json)
    empty_text = "(no paused properties)" if props else "(no paused tasks)"
    session.out.print_rows(paused, _format_pause, empty_text=empty_text)


def _list_properties_next_to_tasks(mq: BaseMQ, *, is_json: bool) -> list[PausedProperty]:
    try:
        paused = mq.list_paused_properties()
    except PermissionDenied:
        streams.print_note("this key may not list paused properties")
        return []
    if paused and is_json:  # Scripts take each element of the array for a task.
        streams.print_note("properties are paused too; list them with --props")
        return []
    return paused


def _format_pause(paused: PausedTask | PausedProperty) -> str:
    label = format_value(paused.name)
    if isinstance(paused, PausedProperty):
        label = f"property {format_value(f'{paused.name}={paused.value}')}"
    fields = {"since": format_time(paused.changed_at_ms), "by": paused.changed_by}
    return f"{label} held={paused.held}{format_fields(fields)}"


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
@option("--quota", type=Integer(1, MAX_QUOTA), help="the total cost allowed in each period")
@option(
    "--per",
    type=DURATION,
    help="the period of both the rate and the quota (default: the current one, or 1m)",
)
@option(
    "--share-concurrency",
    type=Integer(1, MAX_CONCURRENCY_OR_RATE),
    help="how many jobs of one share may run concurrently",
)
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
            quota=given["quota"],
            share_concurrency=given["share_concurrency"],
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
        limits = mq.list_limits()
    if session.out.is_json:
        session.out.print_json([_without_unused_options(limit) for limit in limits])
    else:
        session.out.print_rows(limits, _format_limit, empty_text="(no limits)")


def _has_quota(limit: LimitInfo) -> bool:
    return bool(limit.quota or limit.quota_used or (limit.override and limit.override.quota))


def _without_unused_options(limit: LimitInfo) -> dict[str, Any]:
    """Omits the quota and the cap for a share, unless the limit has them."""
    fields: dict[str, Any] = msgspec.to_builtins(limit)
    for numbers in filter(None, (fields, fields["override"])):
        for name in ("quota", "share_concurrency"):
            if not numbers[name]:
                del numbers[name]
    if not _has_quota(limit):
        del fields["quota_used"]
    return fields


def _format_limit(limit: LimitInfo) -> str:
    fields = _number_fields(limit)
    fields["quota-used"] = str(limit.quota_used) if _has_quota(limit) else ""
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
        "quota": str(limit.quota or ""),
        "per": period,
        "share-concurrency": str(limit.share_concurrency or ""),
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
