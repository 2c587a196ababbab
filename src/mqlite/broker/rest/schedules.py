"""Manage schedules, which publish a message at the times of a cron expression."""

from __future__ import annotations

from typing import Final

from mqlite.broker.rest.endpoints import PAGE, Reply, RestRequest, Table, page
from mqlite.broker.rest.messages import checked_body
from mqlite.cron import Cron
from mqlite.durations import rfc3339
from mqlite.engine.schedules import runs, schedules
from mqlite.engine.schedules.schedules import ScheduleRef
from mqlite.errors import InvalidArgument
from mqlite.types.messages import OutMessage
from mqlite.types.schedules import Schedule, ScheduleConfig, ScheduleRun
from mqlite.wire.blockqueue import fields, inputs, notation, outputs
from mqlite.wire.blockqueue.notation import optional_time

# `endpoint` registers a handler with its method, path and required permission. `body` and `data`
# are the types of the request and the response.
TABLE: Final[Table] = Table()
endpoint = TABLE.endpoint

_SCHEDULES: Final = "/topics/{topic}/schedules"
_SCHEDULE: Final = _SCHEDULES + "/{id}"
_BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys(("", "0", "f", "F", "false", "False", "FALSE"), False),
}
"""The accepted spellings of a boolean query parameter. A missing parameter is false."""


def _config(payload: inputs.ScheduleInput) -> ScheduleConfig:
    """Converts a request body to a schedule's configuration. Raises InvalidArgument."""
    if len(payload.name.encode()) > fields.MAX_NAME_BYTES:
        raise InvalidArgument(f"name must be at most {fields.MAX_NAME_BYTES} bytes")
    # Parse only to validate the expression and the time zone.
    Cron.parse(payload.cron, payload.timezone or "UTC", strict=True)
    return ScheduleConfig(
        name=payload.name,
        cron=payload.cron,
        timezone=payload.timezone or "UTC",
        message=OutMessage(
            body=checked_body(payload),
            properties=payload.headers,
            correlation_id=payload.correlation_id,
            priority=payload.priority,
        ),
        misfire_policy=payload.misfire_policy or "fire_once",
        overlap_policy=payload.overlap_policy or "skip",
    )


def _to_output(request: RestRequest, schedule: Schedule) -> outputs.Schedule:
    message = schedule.message
    return outputs.Schedule(
        id=schedule.id,
        topic_id=request.known_topic.uuid,
        name=schedule.name,
        cron=schedule.cron,
        timezone=schedule.timezone,
        message=message.body.decode(errors="replace"),
        headers=message.properties,
        correlation_id=message.correlation_id,
        priority=message.priority,
        misfire_policy=schedule.misfire_policy,
        overlap_policy=schedule.overlap_policy,
        paused=schedule.paused,
        version=schedule.version,
        next_run_at=optional_time(schedule.next_run_at_ms),
        created_at=rfc3339(schedule.created_at_ms),
        updated_at=rfc3339(schedule.updated_at_ms),
    )


def _schedule_ref(request: RestRequest) -> ScheduleRef:
    return ScheduleRef(request.path["topic"], id=request.path["id"])


@endpoint("GET", _SCHEDULES, "manage", data=outputs.Schedules, query=PAGE)
async def list_schedules(request: RestRequest) -> Reply:
    """List a topic's schedules by name."""
    after, limit = request.after_name(), request.limit()
    page_items, has_more = await request.run(schedules.list_of(request.path["topic"], after, limit))
    cursor = notation.name_cursor(page_items[-1].name, page_items[-1].id) if has_more else ""
    items = [_to_output(request, each) for each in page_items]
    return Reply(outputs.Schedules(schedules=items, next_cursor=cursor))


@endpoint(
    "POST",
    _SCHEDULES,
    "manage",
    body=inputs.ScheduleInput,
    data=outputs.Schedule,
    statuses=(201, 409),
)
async def create_schedule(request: RestRequest, payload: inputs.ScheduleInput) -> Reply:
    """Create a schedule that publishes a message at the times of a cron expression."""
    create_operation = schedules.create(
        request.path["topic"], _config(payload), request.call.core.max_message_bytes
    )
    return Reply(_to_output(request, await request.run(create_operation)), 201)


@endpoint("GET", _SCHEDULE, "manage", data=outputs.Schedule)
async def get_schedule(request: RestRequest) -> Reply:
    """Read a schedule."""
    return Reply(_to_output(request, await request.run(schedules.get(_schedule_ref(request)))))


@endpoint(
    "PUT",
    _SCHEDULE,
    "manage",
    body=inputs.ScheduleUpdate,
    data=outputs.Schedule,
    statuses=(200, 409),
)
async def update_schedule(request: RestRequest, payload: inputs.ScheduleUpdate) -> Reply:
    """Replace a schedule, if its version is unchanged."""
    config = _config(payload)
    update_operation = schedules.update(
        _schedule_ref(request), config, payload.version, request.call.core.max_message_bytes
    )
    return Reply(_to_output(request, await request.run(update_operation)))


@endpoint("DELETE", _SCHEDULE, "manage", statuses=(204,))
async def delete_schedule(request: RestRequest) -> Reply:
    """Delete a schedule and its history; the messages that it has published are kept."""
    await request.run(schedules.delete(_schedule_ref(request)))
    return Reply(status=204)


@endpoint("POST", f"{_SCHEDULE}/pause", "manage", data=outputs.PauseState)
async def pause_schedule(request: RestRequest) -> Reply:
    """Pause a schedule."""
    return await _pause(request, True)


@endpoint("POST", f"{_SCHEDULE}/resume", "manage", data=outputs.PauseState)
async def resume_schedule(request: RestRequest) -> Reply:
    """Resume a schedule; missed times cause one immediate run."""
    return await _pause(request, False)


async def _pause(request: RestRequest, paused: bool) -> Reply:
    await request.run(schedules.set_paused(_schedule_ref(request), paused))
    return Reply(outputs.PauseState(paused=paused))


@endpoint(
    "POST",
    f"{_SCHEDULE}/run-now",
    "manage",
    data=outputs.ScheduleRun,
    statuses=(202, 409),
    query=("force",),
)
async def run_schedule(request: RestRequest) -> Reply:
    """Run a schedule now, even if it is paused, without changing its regular times."""
    force = _BOOLEANS.get(request.parameter("force"))
    if force is None:
        raise InvalidArgument("force must be true or false")
    run = await request.call.core.drive_async(runs.run_now(_schedule_ref(request), force=force))
    return Reply(_run_output(run), 202)


@endpoint("GET", f"{_SCHEDULE}/runs", "manage", data=outputs.ScheduleRuns, query=PAGE)
async def list_runs(request: RestRequest) -> Reply:
    """List the runs of a schedule, latest first."""
    cursor_text, limit = request.parameter("cursor"), request.limit()
    # The cursor holds the scheduled time of the previous page's last run. 0 means the first page.
    before_ms = notation.read_time_cursor(cursor_text)[0] if cursor_text else 0
    fetched_runs = await request.run(runs.list_runs(_schedule_ref(request), before_ms, limit + 1))
    page_items, cursor = page(
        fetched_runs, limit, lambda last: notation.time_cursor(last.scheduled_for_ms, last.id)
    )
    return Reply(
        outputs.ScheduleRuns(runs=[_run_output(each) for each in page_items], next_cursor=cursor)
    )


def _run_output(run: ScheduleRun) -> outputs.ScheduleRun:
    started = rfc3339(run.started_at_ms or run.scheduled_for_ms)
    return outputs.ScheduleRun(
        id=run.id,
        schedule_id=run.schedule_id,
        scheduled_for=rfc3339(run.scheduled_for_ms),
        started_at=started,
        status="running" if run.status == "queued" else run.status,
        created_at=started,
        message_id=run.message_id,
        finished_at=optional_time(run.finished_at_ms),
        error=run.error,
    )
