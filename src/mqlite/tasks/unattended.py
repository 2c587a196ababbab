"""Warns of queues that no running worker serves.

The usual cause is that the task's module is missing from `App(include=...)`, so that workers never
import it.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from mqlite.errors import MqliteError
from mqlite.receiver.reports import log
from mqlite.requests import activity, queues, receiving
from mqlite.requests.base import ForHint, RequestGenerator
from mqlite.tasks.arguments import is_task_call
from mqlite.types.activity import WorkerInfo, served_queues

_ADVICE: Final = "no running worker has that queue; is the task's module in App(include=[...])?"


def warn_of_unserved_queues(own_queues: Collection[str]) -> RequestGenerator[None]:
    """Warns, when a worker starts, of other queues in which a task's job waits without a worker."""
    with suppress(MqliteError):  # The access key may lack the permission.
        all_queues = yield ForHint(queues.list_queues())
        # Reading only the queues that an app may have created keeps the start quick.
        other_queues = {
            queue.name
            for queue in all_queues
            if queue.kind == "queue" and queue.config.claim_order == "due_time"
        } - set(own_queues)
        if not other_queues:
            return
        served = served_queues((yield from list_live_workers()))
        for name in sorted(other_queues - served):
            for message in (yield from receiving.peek(name, state="active", max_messages=1)):
                if message.job_id and message.subject and is_task_call(message.body):
                    log.warning("task %r waits in queue %r, but %s", message.subject, name, _ADVICE)


def warn_of_unserved_new_queues(names: Collection[str]) -> RequestGenerator[None]:
    """Warns if an enqueue had to create queues that no running worker serves. A worker creates its
    queues when it starts, so a missing queue suggests that no worker knows the job's task."""
    if not names:
        return
    with suppress(MqliteError):
        served = served_queues((yield from list_live_workers()))
        if not served:  # no worker is running at all
            return
        for name in sorted(set(names) - served):
            log.warning("queue %r was created for a job, but %s", name, _ADVICE)


def list_live_workers() -> RequestGenerator[list[WorkerInfo]]:
    """Leaves out the killed workers of this machine, which are listed for another half minute."""
    from mqlite.receiver.process_marks import has_process_ended

    return [
        each
        for each in (yield ForHint(activity.list_workers()))
        if not (each.process_mark and has_process_ended(each.pid, each.process_mark))
    ]
