"""Stores what a program declares at its start; `engine/admin/declaring/` has the rule."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from mqlite.errors import PermissionDenied
from mqlite.receiver.reports import log
from mqlite.requests.base import ForHint, RequestGenerator
from mqlite.requests.declaring import MAX_DECLARATIONS, StoreDeclarations
from mqlite.requests.schedules import PageSchedules
from mqlite.types.declarations import Declared
from mqlite.types.schedules import Schedule

_suspended = False


def set_suspended(suspended: bool) -> None:
    """While `suspended` is true, this process stores no declaration.

    A child process that joins a running worker sets it during its start. That start is no rollback,
    even if no worker of a newer release is live yet. The flag is global because merely importing the
    application can call `prepare`.
    """
    global _suspended
    _suspended = suspended


def is_suspended() -> bool:
    return _suspended


class DeclarationReport(msgspec.Struct, frozen=True):
    """What a worker's heartbeats say of its declarations, apart from its subscribers."""

    digests: frozenset[str] = frozenset()
    periodic_tasks: frozenset[str] = frozenset()
    tasks_with_handlers: frozenset[str] = frozenset()

    @classmethod
    def of(cls, declarations: Sequence[Declared]) -> DeclarationReport:
        tasks = [each for each in declarations if each.kind == "task"]
        schedules = (each.values["schedule"] for each in tasks if "schedule" in each.values)
        return cls(
            frozenset(each.digest for each in declarations),
            frozenset(each["config"]["name"] for each in schedules),
            frozenset(each.name for each in tasks if "handler" in each.values),
        )

    def __or__(self, other: DeclarationReport) -> DeclarationReport:
        pairs = zip(*map(msgspec.structs.astuple, (self, other)), strict=True)
        return DeclarationReport(*(own | added for own, added in pairs))


def store(declarations: Sequence[Declared]) -> RequestGenerator[None]:
    warnings: list[str] = []
    periodic = [*DeclarationReport.of(declarations).periodic_tasks]
    for start in range(0, 0 if _suspended else len(declarations), MAX_DECLARATIONS):
        part = [*declarations[start : start + MAX_DECLARATIONS]]
        warnings += yield ForHint(StoreDeclarations(declarations=part, periodic_tasks=periodic))
    for warning in dict.fromkeys(warnings):
        log.warning("%s", warning)


def warn_of_abandoned(
    is_abandoned: Callable[[Schedule], bool], noun: str
) -> RequestGenerator[None]:
    """Such a schedule stays, because another program or a newer release may declare it."""
    request = PageSchedules(declared_only=True)  # There may be a run-time schedule for each tenant.
    with suppress(PermissionDenied):
        while not _suspended and (page := (yield ForHint(request))):
            request = replace(request, after_queue=page[-1].queue, after_name=page[-1].name)
            for each in filter(is_abandoned, page):
                log.warning(
                    f"schedule %s of queue %s still runs, but this worker has no such {noun}; if no"
                    " running release has it, delete the schedule (mqlite schedules delete)",
                    each.name,
                    each.queue,
                )
