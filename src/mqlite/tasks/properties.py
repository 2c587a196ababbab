"""Adds the properties from `App(properties=...)` to new jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.tasks.context import current_task
from mqlite.types.jobs import OutJob

PropertiesFunction = Callable[[], Mapping[str, str | None] | None]


def add_properties(
    job: OutJob, function: PropertiesFunction, *, may_be_child: bool = False
) -> None:
    """Gives the job each of the function's properties that it has not set itself."""
    returned = function()
    if returned is None:
        return
    if not isinstance(returned, Mapping):
        raise InvalidArgument(
            f"the app's properties function must return a dict or None, got {type(returned).__name__}"
        )
    added = checks.validate_properties(
        {name: value for name, value in returned.items() if value is not None}
    )
    if may_be_child and (parent := current_task().message) is not None:
        # A worker has no request, so the function may return a default there. That must not replace
        # the tenant that a child inherits.
        added = {name: parent.properties.get(name, value) for name, value in added.items()}
    job.message.properties = added | job.message.properties
