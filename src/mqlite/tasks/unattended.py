"""Warns of queues that no worker runs, which usually means a module is missing from `include`."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from mqlite.errors import MqliteError
from mqlite.receiver.reports import log
from mqlite.requests import activity, queues, receiving
from mqlite.requests.base import RequestSteps
from mqlite.tasks.retries import MAX_ATTEMPTS

_ADVICE: Final = "no running worker has that queue; is the task's module in App(include=[...])?"


def check_other_queues(own: Collection[str]) -> RequestSteps[None]:
    """Warns, when a worker starts, of other task queues that have jobs but no worker. Task queues
    are recognized by their delivery limit."""
    # The key may lack the permission, or an older broker may not support the request.
    with suppress(MqliteError):
        listed = yield queues.list_queues()
        others = {q.name for q in listed if q.config.max_delivery_count == MAX_ATTEMPTS} - {*own}
        for name in sorted(others and others - (yield from _attended())):
            for message in (yield from receiving.peek(name, state="active", max_messages=1)):
                log.warning("task %r waits in queue %r, but %s", message.subject, name, _ADVICE)


def check_new_queues(names: Collection[str]) -> RequestSteps[None]:
    """Warns if an enqueue had to create queues that no running worker serves. Workers create their
    own queues when they start."""
    with suppress(MqliteError):
        if names and (attended := (yield from _attended())):
            for name in sorted({*names} - attended):
                log.warning("queue %r was created for a job, but %s", name, _ADVICE)


def _attended() -> RequestSteps[set[str]]:
    workers = yield activity.list_workers()
    return {queue for worker in workers if worker.state == "running" for queue in worker.queues}
