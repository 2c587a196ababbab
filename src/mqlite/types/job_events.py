"""The events that a running job emits for its readers."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from mqlite.types.integers import Int64

MAX_EVENT_BYTES: Final = 64 * 1024
MAX_EVENTS_PER_JOB: Final = 100_000
MAX_EVENTS_PER_PAGE: Final = 1000
"""The most events that one request stores or returns."""
EVENT_PAGE_BYTES: Final = 1024 * 1024
"""A page ends with the event at which its values reach this size."""


class JobEvent(msgspec.Struct, kw_only=True):
    """A value that a task has passed to `emit`."""

    number: int
    """Ascends, with gaps. Pass it as `after` to continue behind this event."""
    value: Any = None
    job_id: str = ""
    """The job that emitted it, which can be a descendant of the job that is read."""
    attempt: int = 1
    run: int = 1
    """Counts the runs of that job that have stored an event. Unlike `attempt`, it also rises when
    the function starts again after a wait, a snooze or a shutdown."""
    id: str = ""
    """The `id` that was passed to `emit`."""
    emitted_at_ms: int = 0
    step: str = ""
    """The name of the step that emitted it, if any."""


class EventPage(msgspec.Struct, kw_only=True):
    events: list[JobEvent] = []
    has_more: bool = False
    """Whether further events are already stored."""
    finished: bool = False
    """Whether the job had finished before the page was read."""


class NewEvent(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    value: msgspec.Raw
    id: str = ""
    emitted_at_ms: Int64 = 0


def count_on_page(sizes: list[int]) -> int:
    """Returns how many of the first events with these sizes form one page."""
    total = 0
    for count, size in enumerate(sizes[:MAX_EVENTS_PER_PAGE], 1):
        total += size
        if total >= EVENT_PAGE_BYTES:
            return count
    return min(len(sizes), MAX_EVENTS_PER_PAGE)
