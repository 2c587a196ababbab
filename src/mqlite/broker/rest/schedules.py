"""Manage schedules, which publish a message at the times of a cron expression."""

from __future__ import annotations

from typing import Final

from mqlite.broker.rest.endpoints import (
    PAGING_PARAMETERS,
    EndpointTable,
    RestReply,
    RestRequest,
    split_page,
)
from mqlite.broker.rest.messages import validate_and_encode_body
from mqlite.cron import Cron
from mqlite.durations import format_rfc3339
from mqlite.engine.schedules import run_history, runs, schedules
from mqlite.engine.schedules.schedules import ScheduleRef
from mqlite.errors import InvalidArgument
from mqlite.types.messages import OutMessage
from mqlite.types.schedules import Schedule, ScheduleConfig, ScheduleRun
from mqlite.wire.blockqueue import fields, inputs, notation, outputs
from mqlite.wire.blockqueue.notation import format_optional_time

# The docstrings of this module and its handlers are published in the OpenAPI document.
TABLE: Final[EndpointTable] = EndpointTable()
endpoint = TABLE.endpoint

_SCHEDULES_PATH: Final = "/topics/{topic}/schedules"
_SCHEDULE_PATH: Final = _SCHEDULES_PATH + "/{id}"
_BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys(("", "0", "f", "F", "false", "False", "FALSE"), False),
}
"""The accepted spellings of a boolean query parameter. A missing parameter is false."""


def _to_schedule_config(payload: inputs.ScheduleInput) -> ScheduleConfig:
    """Converts a request body to a schedule's configuration. Raises InvalidArgument."""
    if len(payload.name.encode()) > fields.MAX_NAME_BYTES:
        raise InvalidArgument(f"name must be at most {fields.MAX_NAME_BYTES} bytes")
    # Parse only to validate the expression and the time zone.
    Cron.parse(payload.cron, payload.timezone or "UTC", blockqueue_dialect=True)
    return ScheduleConfig(
        name=payload.name,
        cron=payload.cron,
        timezone=payload.timezone or "UTC",
        message=OutMessage(
            body=validate_and_encode_body(payload),
            properties=payload.headers,
            correlation_id=payload.correlation_id,
            priority=payload.priority,
        ),
        misfire_policy=payload.misfire_policy or "fire_once",
        overlap_policy=payload.overlap_policy or "skip",
        clock_change="literal",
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
        next_run_at=format_optional_time(schedule.next_run_at_ms),
        created_at=format_rfc3339(schedule.created_at_ms),
        updated_at=format_rfc3339(schedule.updated_at_ms),
    )


def _schedule_ref(request: RestRequest) -> ScheduleRef:
    return ScheduleRef(request.path_parameters["topic"], id=request.path_parameters["id"])


@endpoint(
    "GET",
    _SCHEDULES_PATH,
    "manage",
    response_type=outputs.Schedules,
    query_parameters=PAGING_PARAMETERS,
)
async def list_schedules(request: RestRequest) -> RestReply:
    """List a topic's schedules by name."""
    after, limit = request.cursor_name(), request.page_size()
    page_items, has_more = await request.run(
        schedules.list_of(request.path_parameters["topic"], after, limit)
    )
    cursor = notation.encode_name_cursor(page_items[-1].name, page_items[-1].id) if has_more else ""
    items = [_to_output(request, each) for each in page_items]
    return RestReply(outputs.Schedules(schedules=items, next_cursor=cursor))


@endpoint(
    "POST",
    _SCHEDULES_PATH,
    "manage",
    request_type=inputs.ScheduleInput,
    response_type=outputs.Schedule,
    statuses=(201, 409),
)
async def create_schedule(request: RestRequest, payload: inputs.ScheduleInput) -> RestReply:
    """Create a schedule that publishes a message at the times of a cron expression."""
    create_operation = schedules.create(
        request.path_parameters["topic"],
        _to_schedule_config(payload),
        request.call.core.max_message_bytes,
    )
    return RestReply(_to_output(request, await request.run(create_operation)), 201)


@endpoint("GET", _SCHEDULE_PATH, "manage", response_type=outputs.Schedule)
async def get_schedule(request: RestRequest) -> RestReply:
    """Read a schedule."""
    return RestReply(_to_output(request, await request.run(schedules.get(_schedule_ref(request)))))


@endpoint(
    "PUT",
    _SCHEDULE_PATH,
    "manage",
    request_type=inputs.ScheduleUpdate,
    response_type=outputs.Schedule,
    statuses=(200, 409),
)
async def update_schedule(request: RestRequest, payload: inputs.ScheduleUpdate) -> RestReply:
    """Replace a schedule, if its version is unchanged."""
    config = _to_schedule_config(payload)
    update_operation = schedules.update(
        _schedule_ref(request), config, payload.version, request.call.core.max_message_bytes
    )
    return RestReply(_to_output(request, await request.run(update_operation)))


@endpoint("DELETE", _SCHEDULE_PATH, "manage", statuses=(204,))
async def delete_schedule(request: RestRequest) -> RestReply:
    """Delete a schedule and its past runs; the messages that it has published are kept."""
    await request.run(schedules.delete(_schedule_ref(request)))
    return RestReply(status=204)


@endpoint("POST", f"{_SCHEDULE_PATH}/pause", "manage", response_type=outputs.PauseState)
async def pause_schedule(request: RestRequest) -> RestReply:
    """Pause a schedule."""
    return await _set_paused(request, paused=True)


@endpoint("POST", f"{_SCHEDULE_PATH}/resume", "manage", response_type=outputs.PauseState)
async def resume_schedule(request: RestRequest) -> RestReply:
    """Resume a schedule; missed times cause one immediate run."""
    return await _set_paused(request, paused=False)


async def _set_paused(request: RestRequest, *, paused: bool) -> RestReply:
    await request.run(schedules.set_paused(_schedule_ref(request), paused))
    return RestReply(outputs.PauseState(paused=paused))


@endpoint(
    "POST",
    f"{_SCHEDULE_PATH}/run-now",
    "manage",
    response_type=outputs.ScheduleRun,
    statuses=(202, 409),
    query_parameters=("force",),
)
async def run_schedule(request: RestRequest) -> RestReply:
    """Run a schedule now, even if it is paused, without changing its regular times."""
    force = _BOOLEANS.get(request.query_parameter("force"))
    if force is None:
        raise InvalidArgument("force must be true or false")
    run = await request.call.core.run_plan_async(runs.run_now(_schedule_ref(request), force=force))
    return RestReply(_run_output(run), 202)


@endpoint(
    "GET",
    f"{_SCHEDULE_PATH}/runs",
    "manage",
    response_type=outputs.ScheduleRuns,
    query_parameters=PAGING_PARAMETERS,
)
async def list_runs(request: RestRequest) -> RestReply:
    """List the runs of a schedule, latest first."""
    cursor_text, limit = request.query_parameter("cursor"), request.page_size()
    # The cursor holds the scheduled time of the previous page's last run. 0 means the first page.
    before_ms = notation.decode_time_cursor(cursor_text)[0] if cursor_text else 0
    fetched_runs = await request.run(
        run_history.list_runs(_schedule_ref(request), before_ms, limit + 1)
    )
    page_items, cursor = split_page(
        fetched_runs,
        limit,
        lambda last: notation.encode_time_cursor(last.scheduled_for_ms, last.id),
    )
    return RestReply(
        outputs.ScheduleRuns(runs=[_run_output(each) for each in page_items], next_cursor=cursor)
    )


def _run_output(run: ScheduleRun) -> outputs.ScheduleRun:
    started = format_rfc3339(run.started_at_ms or run.scheduled_for_ms)
    return outputs.ScheduleRun(
        id=run.id,
        schedule_id=run.schedule_id,
        scheduled_for=format_rfc3339(run.scheduled_for_ms),
        started_at=started,
        status="running" if run.status == "queued" else run.status,
        created_at=started,
        message_id=run.message_id,
        finished_at=format_optional_time(run.finished_at_ms),
        error=run.error,
    )
