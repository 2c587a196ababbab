"""The `mqlite schedules` commands."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, get_args

import click
from msgspec.structs import asdict, replace

import mqlite
from mqlite.cli import streams
from mqlite.cli.activity.tasks import get_declared_tasks
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields, format_value
from mqlite.cli.parsing.message_options import (
    message_fields_from_options,
    message_options,
    read_body,
)
from mqlite.cli.parsing.parameter_types import DURATION, Integer, OneOf
from mqlite.cli.parsing.parameters import combine_parameters, flag, option, positional
from mqlite.cli.streams import CommandError
from mqlite.cli.times import format_time
from mqlite.errors import MqliteError, NotFound
from mqlite.queue import MQ
from mqlite.requests.base import add_similar_names, run_requests
from mqlite.requests.schedules import MAX_SCHEDULES_PER_PAGE, GetSchedule
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import OutJob
from mqlite.types.messages import MessageFields
from mqlite.types.schedules import (
    DEFAULT_NEXT_RUNS,
    MAX_LISTED_RUNS,
    MAX_NEXT_RUNS,
    ClockChange,
    MisfirePolicy,
    OverlapPolicy,
    Schedule,
    ScheduleRun,
)

_name_argument: Final = positional("name", "<name>")
_queue_option: Final = option(
    "--queue", default="", help="its queue or topic, if several have a schedule of that name"
)
_timezone_option: Final = option(
    "--timezone", default="UTC", metavar="zone", help="such as Europe/Berlin (default: UTC)"
)
_CRON_HELP: Final = "minute, hour, day of month, month, day of week"
_body_argument: Final = positional("body_words", "[body]...", nargs=-1, required=False)
_setting_options: Final = combine_parameters(
    option("--timezone", metavar="zone", help="such as Europe/Berlin (default: UTC)"),
    option(
        "--clock-change",
        type=OneOf(*get_args(ClockChange)),
        help="a time that the clocks skip or repeat: once (default) or literal",
    ),
    option(
        "--misfire",
        type=OneOf(*get_args(MisfirePolicy)),
        help="missed runs: fire_once (default), within or skip",
    ),
    option("--misfire-grace", type=DURATION, help="how late a run may be, with --misfire within"),
    option(
        "--overlap",
        type=OneOf(*get_args(OverlapPolicy)),
        help="overlapping runs: skip (default), allow or queue",
    ),
    option(
        "--task",
        metavar="name",
        help="""with --app: run this task; the body has its arguments, as {"args": [7]}""",
    ),
    message_options,
)


def _settings_from_options(
    body_words: tuple[str, ...], queue: str, option_values: dict[str, Any]
) -> dict[str, Any]:
    """Returns the given options, as keyword arguments for `create_schedule`."""
    content = message_fields_from_options(option_values)
    if body_words or option_values["file"] is not None:
        content["body"] = read_body(body_words, option_values)
    if option_values["task"] is not None:
        content = {"job": _job_of_task(option_values["task"], queue, content)}
    timing = {
        "timezone": option_values["timezone"],
        "misfire_policy": option_values["misfire"],
        "misfire_grace": option_values["misfire_grace"],
        "overlap_policy": option_values["overlap"],
        "clock_change": option_values["clock_change"],
    }
    return content | {name: value for name, value in timing.items() if value is not None}


def _job_of_task(name: str, queue: str, content: dict[str, Any]) -> OutJob:
    """Returns a call of a task. Only the application knows the task's queue, limit and other
    options, so this needs `--app`."""
    from mqlite.tasks.arguments import UnknownParameter

    if not (tasks := get_declared_tasks()):
        raise CommandError("--task needs --app with the task's mqlite.App, such as tasks:app")
    if (task := tasks.get(name)) is None:
        app_spec = click.get_current_context().params["app"]
        raise CommandError(f"{app_spec} has no task {name!r}; it has {', '.join(sorted(tasks))}")
    try:
        args, kwargs = task._arguments.decode(content.pop("body", b"{}"), {})
    except (UnknownParameter, mqlite.Reject) as error:
        raise CommandError(f"the body does not fit task {name}: {error.args[-1]}") from None
    return task.using(queue=queue or task.queue, **content).job(*args, **kwargs)


def _with_stored_settings(stored: Schedule, given: dict[str, Any]) -> dict[str, Any]:
    """Adds the schedule's settings that the command omits. A body or subject replaces a job."""
    kept: dict[str, Any] = {
        name: getattr(stored, name)
        for name in ("timezone", "clock_change", "misfire_policy", "overlap_policy")
    }
    if stored.misfire_grace_ms and given.get("misfire_policy", "within") == "within":
        kept["misfire_grace"] = f"{stored.misfire_grace_ms}ms"
    if "job" in given or (stored.job and given.keys() & {"body", "subject"}):
        return kept | given
    fields = {
        name: given.pop(name) for name in given.keys() & {"body", *MessageFields.__annotations__}
    }
    fields["properties"] = stored.message.properties | fields.get("properties", {})
    message = replace(stored.message, **fields)
    content = {"job": stored._build_job(stored.queue, message)} if stored.job else asdict(message)
    return kept | content | given


@session_command(
    "schedules create",
    help="Send a message to a queue or topic, or run a task, at the times of a cron expression,"
    " such as '0 3 * * *'. Without a body the message is empty.",
)
@_name_argument
@_body_argument
@option("--queue", default="", help="the queue or topic; required without --task")
@option("--cron", required=True, help=_CRON_HELP)
@_setting_options
def create(
    session: CommandSession,
    name: str,
    body_words: tuple[str, ...],
    queue: str,
    cron: str,
    **option_values: Any,
) -> None:
    if not queue and option_values["task"] is None:
        context = click.get_current_context()
        raise click.MissingParameter(
            ctx=context, param=next(each for each in context.command.params if each.name == "queue")
        )
    settings = _settings_from_options(body_words, queue, option_values)
    with session.connect() as mq:
        schedule = mq.create_schedule(name, queue=queue, cron=cron, **settings)
    session.out.print_confirmation(
        action="schedules-create",
        queue=schedule.queue,
        schedule=name,
        next=format_time(schedule.next_run_at_ms),
    )


@session_command(
    "schedules update",
    help="Change a schedule's settings; omitted ones stay. A body or --subject replaces its job"
    " with a plain message.",
)
@_name_argument
@_body_argument
@_queue_option
@option("--version", type=Integer(1), help="only if this is still its version")
@option("--cron", help=_CRON_HELP)
@_setting_options
def update(
    session: CommandSession,
    name: str,
    body_words: tuple[str, ...],
    queue: str,
    version: int | None,
    cron: str | None,
    **option_values: Any,
) -> None:
    settings = _settings_from_options(body_words, queue, option_values)
    with session.connect() as mq:
        job = settings.get("job")
        try:
            stored = mq.do(GetSchedule(queue=job.queue if job else queue, name=name))
        except NotFound as error:
            run_requests(mq, add_similar_names(mq, error))
            raise
        schedule = mq.update_schedule(
            name,
            queue=stored.queue,
            cron=stored.cron if cron is None else cron,
            version=version or stored.version,  # A concurrent change must not be lost.
            **_with_stored_settings(stored, settings),
        )
    session.out.print_confirmation(
        action="schedules-update",
        schedule=name,
        version=schedule.version,
        next=format_time(schedule.next_run_at_ms),
    )


@session_command("schedules next", help="Show the next times of a cron expression.")
@positional("cron", "<cron>")
@_timezone_option
@option("--limit", type=Integer(1, MAX_NEXT_RUNS), default=DEFAULT_NEXT_RUNS, help="how many times")
def next_runs(session: CommandSession, cron: str, timezone: str, limit: int) -> None:
    with session.connect_stateless() as mq:
        times = mq.next_runs(cron, timezone=timezone, limit=limit)
    session.out.print_rows(times, _format_datetime, empty_text="(never)")


def _format_datetime(at: datetime) -> str:
    return format_time(int(at.timestamp() * 1000))


@session_command("schedules list", help="List schedules with the time of their next run.")
def list_schedules(session: CommandSession) -> None:
    with session.connect() as mq:
        session.out.print_rows(_all_schedules(mq), _format_schedule, empty_text="(no schedules)")


def _all_schedules(mq: MQ) -> Iterator[Schedule]:
    """Yields all schedules. They are fetched in pages, because each contains a message that may be
    large."""
    last = None
    while page := mq.list_schedules(after=last, limit=MAX_SCHEDULES_PER_PAGE):
        yield from page
        last = page[-1]


def _format_schedule(schedule: Schedule) -> str:
    return (
        f"{format_value(schedule.name):<20} queue={format_value(schedule.queue):<20}"
        f" next={format_time(schedule.next_run_at_ms)} cron={format_value(schedule.cron)}"
        f" timezone={schedule.timezone}{' paused' if schedule.paused else ''}"
    )


@session_command("schedules delete", help="Delete a schedule; messages that it has sent stay.")
@_name_argument
@_queue_option
def delete(session: CommandSession, name: str, queue: str) -> None:
    with session.connect() as mq:
        mq.delete_schedule(name, queue=queue)
    session.out.print_confirmation(action="schedules-delete", schedule=name)


@session_command("schedules pause", help="Pause a schedule.")
@_name_argument
@_queue_option
def pause(session: CommandSession, name: str, queue: str) -> None:
    with session.connect() as mq:
        mq.pause_schedule(name, queue=queue)
    session.out.print_confirmation(action="schedules-pause", schedule=name)


@session_command(
    "schedules resume",
    help="Resume a paused schedule. Its misfire policy applies to the times it missed.",
)
@_name_argument
@_queue_option
def resume(session: CommandSession, name: str, queue: str) -> None:
    with session.connect() as mq:
        mq.resume_schedule(name, queue=queue)
    session.out.print_confirmation(action="schedules-resume", schedule=name)


@session_command("schedules run", help="Run a schedule now, without changing its regular times.")
@_name_argument
@_queue_option
@flag("--force", help="even if the previous run is unfinished")
def run(session: CommandSession, name: str, queue: str, force: bool | None) -> None:
    with session.connect() as mq:
        schedule_run = mq.run_schedule(name, queue=queue, force=bool(force))
        # If the run enqueued a job, text output labels the id "job". JSON always uses "message-id".
        is_job = (
            not session.out.is_json
            and schedule_run.message_id
            and _is_job(mq, schedule_run.message_id)
        )
    fields = {
        "job" if is_job else "message-id": schedule_run.message_id,
        "error": schedule_run.error,
    }
    session.out.print_confirmation(
        action="schedules-run",
        schedule=name,
        status=schedule_run.status,
        **{key: value for key, value in fields.items() if value},
    )


def _is_job(mq: MQ, message_id: str) -> bool:
    """Whether a run's message is a job. A periodic task's job has the same id as its message."""
    try:
        mq.get_job(message_id)
    except MqliteError:
        return False
    return True


@session_command("schedules runs", help="List a schedule's latest runs, newest first.")
@_name_argument
@_queue_option
@option("--limit", type=Integer(1, MAX_LISTED_RUNS), default=20, help="at most this many")
@option("--before", type=Integer(1, MAX_INT64), metavar="ms", help="continue below this epoch time")
def runs(session: CommandSession, name: str, queue: str, limit: int, before: int | None) -> None:
    with session.connect() as mq:
        schedule_runs = mq.schedule_runs(name, queue=queue, before_ms=before or 0, limit=limit)
    session.out.print_rows(schedule_runs, _format_run, empty_text="(no runs)")
    if len(schedule_runs) == limit:
        streams.print_note(f"there may be more: --before {schedule_runs[-1].scheduled_for_ms}")


def _format_run(run: ScheduleRun) -> str:
    finished = format_time(run.finished_at_ms) if run.finished_at_ms else ""
    details = format_fields(
        {"finished": finished, "message-id": run.message_id, "error": run.error}
    )
    return f"{format_time(run.scheduled_for_ms)} {run.status:<9}{details}"
