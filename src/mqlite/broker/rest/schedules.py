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

TABLE: Final[Table] = Table()
endpoint = TABLE.endpoint

_SCHEDULES: Final = "/topics/{topic}/schedules"
_SCHEDULE: Final = _SCHEDULES + "/{id}"
_BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys(("", "0", "f", "F", "false", "False", "FALSE"), False),
}


def _config(given: inputs.ScheduleInput) -> ScheduleConfig:
    """Converts a request body to a schedule's configuration. Raises InvalidArgument."""
    if len(given.name.encode()) > fields.MAX_NAME_BYTES:
        raise InvalidArgument(f"name must be at most {fields.MAX_NAME_BYTES} bytes")
    Cron.parse(given.cron, given.timezone or "UTC", strict=True)
    return ScheduleConfig(
        name=given.name,
        cron=given.cron,
        timezone=given.timezone or "UTC",
        message=OutMessage(
            body=checked_body(given),
            properties=given.headers,
            correlation_id=given.correlation_id,
            priority=given.priority,
        ),
        misfire_policy=given.misfire_policy or "fire_once",
        overlap_policy=given.overlap_policy or "skip",
    )


def _to_output(request: RestRequest, found: Schedule) -> outputs.Schedule:
    message = found.message
    return outputs.Schedule(
        id=found.id,
        topic_id=request.known_topic.uuid,
        name=found.name,
        cron=found.cron,
        timezone=found.timezone,
        message=message.body.decode(errors="replace"),
        headers=message.properties,
        correlation_id=message.correlation_id,
        priority=message.priority,
        misfire_policy=found.misfire_policy,
        overlap_policy=found.overlap_policy,
        paused=found.paused,
        version=found.version,
        next_run_at=optional_time(found.next_run_at_ms),
        created_at=rfc3339(found.created_at_ms),
        updated_at=rfc3339(found.updated_at_ms),
    )


def _which(request: RestRequest) -> ScheduleRef:
    return ScheduleRef(request.path["topic"], id=request.path["id"])


@endpoint("GET", _SCHEDULES, "manage", data=outputs.Schedules, query=PAGE)
async def list_schedules(request: RestRequest) -> Reply:
    """List a topic's schedules by name."""
    after, limit = request.after_name(), request.limit()
    shown, more = await request.run(schedules.list_of(request.path["topic"], after, limit))
    cursor = notation.name_cursor(shown[-1].name, shown[-1].id) if more else ""
    listed = [_to_output(request, each) for each in shown]
    return Reply(outputs.Schedules(schedules=listed, next_cursor=cursor))


@endpoint(
    "POST",
    _SCHEDULES,
    "manage",
    body=inputs.ScheduleInput,
    data=outputs.Schedule,
    statuses=(201, 409),
)
async def create_schedule(request: RestRequest, given: inputs.ScheduleInput) -> Reply:
    """Create a schedule that publishes a message at the times of a cron expression."""
    creating = schedules.create(
        request.path["topic"], _config(given), request.call.core.max_message_bytes
    )
    return Reply(_to_output(request, await request.run(creating)), 201)


@endpoint("GET", _SCHEDULE, "manage", data=outputs.Schedule)
async def get_schedule(request: RestRequest) -> Reply:
    """Read a schedule."""
    return Reply(_to_output(request, await request.run(schedules.get(_which(request)))))


@endpoint(
    "PUT",
    _SCHEDULE,
    "manage",
    body=inputs.ScheduleUpdate,
    data=outputs.Schedule,
    statuses=(200, 409),
)
async def update_schedule(request: RestRequest, given: inputs.ScheduleUpdate) -> Reply:
    """Replace a schedule, if its version is unchanged."""
    config = _config(given)
    updating = schedules.update(
        _which(request), config, given.version, request.call.core.max_message_bytes
    )
    return Reply(_to_output(request, await request.run(updating)))


@endpoint("DELETE", _SCHEDULE, "manage", statuses=(204,))
async def delete_schedule(request: RestRequest) -> Reply:
    """Delete a schedule and its history; the messages that it has published are kept."""
    await request.run(schedules.delete(_which(request)))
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
    await request.run(schedules.set_paused(_which(request), paused))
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
    run = await request.call.core.drive_async(runs.run_now(_which(request), force=force))
    return Reply(_run(run), 202)


@endpoint("GET", f"{_SCHEDULE}/runs", "manage", data=outputs.ScheduleRuns, query=PAGE)
async def list_runs(request: RestRequest) -> Reply:
    """List the runs of a schedule, latest first."""
    given, limit = request.parameter("cursor"), request.limit()
    before = notation.read_time_cursor(given)[0] if given else 0
    found = await request.run(runs.list_runs(_which(request), before, limit + 1))
    shown, cursor = page(
        found, limit, lambda last: notation.time_cursor(last.scheduled_for_ms, last.id)
    )
    return Reply(outputs.ScheduleRuns(runs=[_run(each) for each in shown], next_cursor=cursor))


def _run(found: ScheduleRun) -> outputs.ScheduleRun:
    started = rfc3339(found.started_at_ms or found.scheduled_for_ms)
    return outputs.ScheduleRun(
        id=found.id,
        schedule_id=found.schedule_id,
        scheduled_for=rfc3339(found.scheduled_for_ms),
        started_at=started,
        status="running" if found.status == "queued" else found.status,
        created_at=started,
        message_id=found.message_id,
        finished_at=optional_time(found.finished_at_ms),
        error=found.error,
    )
