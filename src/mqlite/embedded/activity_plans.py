"""Plans for the statistics and bulk actions that the console and the CLI request.

A plan is a generator that yields several operations, each of which is one transaction. Large counts
come from the cache in `core.recent`.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from mqlite.embedded.core import Core
from mqlite.engine import catalog
from mqlite.engine.activity import bulk_actions, failure_groups, task_counts, task_history
from mqlite.engine.admin import inventory
from mqlite.engine.messages import browse
from mqlite.engine.names import check_present, no_queue
from mqlite.engine.steps import Plan, Work
from mqlite.observation.schema import Observation
from mqlite.requests.activity import ListFailureGroups, ListTaskStats
from mqlite.requests.bulk import BulkStep
from mqlite.requests.reports import ListRecentStats, ObserveRecent
from mqlite.types.activity import (
    DEFAULT_WINDOW_MS,
    MAX_WINDOW_MS,
    BulkProgress,
    FailureGroup,
    TaskStats,
)
from mqlite.types.messages import STATES
from mqlite.types.queues import QueueOverview


def list_failure_groups(core: Core, request: ListFailureGroups) -> Plan[list[FailureGroup]]:
    yield from _check_queue(request.queue)
    groups, at = yield from core.recent.get(failure_groups.count, fresh=request.fresh)
    wanted = [g for g in groups if request.queue in ("", g.queue) and request.task in ("", g.task)]
    return [replace(group, counted_at_ms=at) for group in failure_groups.listed(wanted)]


def list_task_stats(core: Core, request: ListTaskStats) -> Plan[list[TaskStats]]:
    window_ms = (
        min(request.window_ms, MAX_WINDOW_MS) if request.window_ms > 0 else DEFAULT_WINDOW_MS
    )
    counts, at = yield from core.recent.get(task_counts.count, fresh=request.fresh)
    found = task_counts.combine(counts, at, *(yield task_history.recent(window_ms)))
    found = [each for each in found if request.queue in ("", each.queue)]
    if not found:
        yield from _check_queue(request.queue)
    return found


def list_recent_stats(core: Core, request: ListRecentStats) -> Plan[list[QueueOverview]]:
    """Returns each queue's statistics. The counts may be cached, but the list of queues and their
    pause states are always current."""
    counted, _ = yield from core.recent.get(_count_queues)
    queues: list[catalog.Queue] = yield catalog.all_queues()
    if [(q.name, q.paused, q.topic_paused) for q in sorted(queues, key=lambda q: q.name)] != [
        (each.queue, each.paused, each.topic_paused) for each in counted
    ]:
        counted, _ = yield from core.recent.get(_count_queues, fresh=True)
    return counted


def _count_queues() -> Plan[tuple[list[QueueOverview], int]]:
    found: list[QueueOverview] = yield inventory.list_stats()
    return found, sum(queue.total for queue in found)


def observe_recent(core: Core, request: ObserveRecent) -> Plan[Observation]:
    def recent() -> inventory.Inventory:
        return core.drive(core.recent.get(_count_messages))[0]

    found: Observation = yield Work(partial(core.observer.observe, recent))
    return found


def _count_messages() -> Plan[tuple[inventory.Inventory, int]]:
    found: inventory.Inventory = yield inventory.count_messages()
    return found, sum(getattr(queue, state) for queue in found.queues for state in STATES)


def bulk_step(core: Core, request: BulkStep) -> Plan[BulkProgress]:
    wanted = browse.Wanted(
        message_id=request.message_id,
        group_id=request.group_id,
        subject=request.task,
        properties=request.properties,
        expr=request.expr,
        error=request.error,
        failure_group=request.group,
    )
    selection = bulk_actions.Selection(
        queue=request.queue,
        states=request.states,
        jobs_only=request.jobs_only or bool(request.workflow),
        workflow=request.workflow,
        wanted=wanted,
        restore=request.restore,
    )
    done = yield from bulk_actions.step(request.action, selection, request.cursor, request.dry_run)
    if not (request.dry_run or done.cursor):
        core.recent.clear()
    return done


def _check_queue(name: str) -> Plan[None]:
    if name:
        check_present(name)
        if not isinstance((yield catalog.look_up(name)), catalog.Queue):
            raise no_queue(name)
