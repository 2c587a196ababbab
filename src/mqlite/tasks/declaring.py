"""Stores what the tasks of an app or a Django backend declare, when a worker starts."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

from mqlite.errors import PermissionDenied
from mqlite.receiver.reconciler import Schedules
from mqlite.receiver.reports import log
from mqlite.receiver.task_declarations import TaskDeclarations
from mqlite.requests import task_facts
from mqlite.requests.base import RequestGenerator
from mqlite.tasks import failure_handlers, periodic
from mqlite.types.controls import FailureHandler


def store_declarations(
    names: Collection[str],
    queues: Collection[str],
    schedules: Schedules,
    handlers: Mapping[str, FailureHandler],
    is_known_task: Callable[[str], bool],
) -> RequestGenerator[TaskDeclarations]:
    """`names` are the names and aliases of all tasks. Returns what the worker's heartbeats need."""
    declared = TaskDeclarations([name for _, name in schedules], [*handlers])
    yield from task_facts.store(name for name in names if name in task_facts.DECLARED)
    declared.undeclared_handlers = yield from failure_handlers.store(handlers, names)
    try:
        declared.undeclared_schedules = yield from periodic.sync_schedules(
            schedules, queues, is_known_task
        )
    except PermissionDenied:
        if schedules:
            log.warning(
                "this key may not manage schedules; periodic tasks run only as an administrator"
                " has created them, with app.prepare()"
            )
    with suppress(PermissionDenied):
        yield from declared.remove_undeclared()
    return declared
