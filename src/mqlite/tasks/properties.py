"""Adds the properties from `App(properties=...)` to new jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from mqlite.engine.state.jobs import job_properties
from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.tasks.context import current_task
from mqlite.types.jobs import OutJob

if TYPE_CHECKING:
    from uuid import UUID

PropertiesFunction = Callable[[], Mapping[str, "str | int | UUID | None"] | None]


def add_properties(
    job: OutJob, function: PropertiesFunction, *, may_be_child: bool = False
) -> None:
    """Gives the job each of the function's properties that it has not set itself."""
    returned = function()
    if returned is None:
        returned = {}
    if not isinstance(returned, Mapping):
        raise InvalidArgument(
            f"the app's properties function must return a dict or None, got {type(returned).__name__}"
        )
    added = checks.validate_job_properties(
        {name: value for name, value in returned.items() if value is not None}
    )
    if may_be_child and (running := current_task().message) is not None:
        # A worker has no request, so the function returns a default there, or no names at all.
        names = returned or job_properties.indexed(running.properties)
        added |= {name: running.properties[name] for name in names if name in running.properties}
    job.message.properties = added | job.message.properties
