"""The command that prints a job's events."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from mqlite.cli import streams
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields
from mqlite.cli.parsing.parameter_types import DURATION, Integer
from mqlite.cli.parsing.parameters import flag, option, positional
from mqlite.cli.times import format_time
from mqlite.errors import InvalidArgument
from mqlite.runtime.quoting import safe_json
from mqlite.types.integers import MAX_INT64
from mqlite.types.job_events import JobEvent


@session_command(
    "jobs events",
    help="Print the events of a job and its descendants. As JSON, each event is one line.",
)
@positional("job_id", "<id>")
@flag("--follow", help="also print new events, until the job has finished")
@option("--after", type=Integer(0, MAX_INT64), help="begin behind the event with this number")
@option("--timeout", type=DURATION, help="stop following; the job continues (default: never)")
def events(
    session: CommandSession, job_id: str, follow: bool, after: int | None, timeout: str | None
) -> None:
    if timeout is not None and not follow:
        raise InvalidArgument("--timeout needs --follow")
    count = 0
    with session.connect() as mq:
        with suppress(*() if follow else (TimeoutError,)):
            for event in mq.job_events(job_id, after=after, timeout=timeout if follow else 0):
                count += 1
                if session.out.is_json:
                    streams.write(_to_json(event) + "\n")
                else:
                    session.out.print_line(_format_event(event, job_id))
                streams.flush()
        job = mq.get_job(job_id)
    if not (count or session.out.is_json):
        session.out.print_line("(no events)")
    if job.state != "completed":
        streams.print_note(f"the job is {job.state}")


def _format_event(event: JobEvent, job_id: str) -> str:
    fields = {
        "job": "" if event.job_id == job_id else event.job_id,
        "id": event.id,
        "step": event.step,
    }
    return (
        f"{event.number} {format_time(event.emitted_at_ms)} attempt={event.attempt}"
        f" run={event.run}{format_fields(fields)} {_to_json(event.value)}"
    )


def _to_json(value: object) -> str:
    return safe_json(msgspec.json.encode(value))
