"""Plans for the statistics and bulk actions that the console and the CLI request.

A plan is a generator that yields several operations, each of which is one transaction.

Counts that scan many rows are cached in `core.recent`. A counting plan, such as `_count_queues`,
returns `(result, rows_scanned)`. `core.recent.get` runs that plan unless it has a recent result,
and returns `(result, counted_at_ms)`.

In the requests for statistics, an empty `queue` or `task` matches every queue or task.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from mqlite.embedded.core import OpenDatabase
from mqlite.engine import catalog
from mqlite.engine.activity import bulk_actions, failure_groups, task_counts, task_history
from mqlite.engine.admin import inventory
from mqlite.engine.messages import browse
from mqlite.engine.names import check_nonempty_text, queue_not_found_error
from mqlite.engine.steps import BlockingCall, TransactionPlan
from mqlite.observation.schema import Observation
from mqlite.requests.activity import ListFailureGroups, ListTaskStats
from mqlite.requests.bulk import BulkStep
from mqlite.requests.reports import ListRecentStats, ObserveRecent
from mqlite.types.activity import (
    DEFAULT_STATS_WINDOW_MS,
    MAX_STATS_WINDOW_MS,
    BulkProgress,
    FailureGroup,
    TaskStats,
)
from mqlite.types.messages import MESSAGE_STATES
from mqlite.types.queues import QueueOverview


def list_failure_groups(
    core: OpenDatabase, request: ListFailureGroups
) -> TransactionPlan[list[FailureGroup]]:
    """Returns the groups of similar failures. A long list ends with one group that sums up the
    rest."""
    yield from _check_queue(request.queue)
    groups, counted_at = yield from core.recent_counts.get(
        failure_groups.collect_failure_groups, fresh=request.fresh
    )
    matching = [
        g for g in groups if request.queue in ("", g.queue) and request.task in ("", g.task)
    ]
    return [
        replace(group, counted_at_ms=counted_at)
        for group in failure_groups.truncate_groups(matching)
    ]


def list_task_stats(core: OpenDatabase, request: ListTaskStats) -> TransactionPlan[list[TaskStats]]:
    """Returns each task's job counts, and its workers' measurements over the request's window."""
    window_ms = (
        min(request.window_ms, MAX_STATS_WINDOW_MS)
        if request.window_ms > 0
        else DEFAULT_STATS_WINDOW_MS
    )
    counts, counted_at = yield from core.recent_counts.get(
        task_counts.count_by_task, fresh=request.fresh
    )
    actual_window_ms, samples = yield task_history.recent(window_ms)
    stats = task_counts.build_task_stats(counts, counted_at, actual_window_ms, samples)
    stats = [each for each in stats if request.queue in ("", each.queue)]
    if not stats:  # Distinguish a queue without tasks from one that does not exist.
        yield from _check_queue(request.queue)
    return stats


def list_recent_stats(
    core: OpenDatabase, request: ListRecentStats
) -> TransactionPlan[list[QueueOverview]]:
    """Returns each queue's statistics. The counts may be cached, but the list of queues and their
    pause states are always current."""
    overviews, _ = yield from core.recent_counts.get(_count_queues)
    queues: list[catalog.Queue] = yield catalog.all_queues()
    current = [(q.name, q.paused, q.topic_paused) for q in sorted(queues, key=lambda q: q.name)]
    cached = [(each.queue, each.paused, each.topic_paused) for each in overviews]
    if current != cached:
        overviews, _ = yield from core.recent_counts.get(_count_queues, fresh=True)
    return overviews


def _count_queues() -> TransactionPlan[tuple[list[QueueOverview], int]]:
    overviews: list[QueueOverview] = yield inventory.list_stats()
    return overviews, sum(queue.total for queue in overviews)


def observe_recent(core: OpenDatabase, request: ObserveRecent) -> TransactionPlan[Observation]:
    """Returns a snapshot of all metrics, whose message counts may be cached."""

    def cached_counts() -> inventory.Inventory:
        counts, _counted_at = core.run_plan(core.recent_counts.get(_count_messages))
        return counts

    snapshot: Observation = yield BlockingCall(partial(core.observer.observe, cached_counts))
    return snapshot


def _count_messages() -> TransactionPlan[tuple[inventory.Inventory, int]]:
    counts: inventory.Inventory = yield inventory.count_messages()
    return counts, sum(getattr(queue, state) for queue in counts.queues for state in MESSAGE_STATES)


def bulk_step(core: OpenDatabase, request: BulkStep) -> TransactionPlan[BulkProgress]:
    """Applies a bulk action to the next chunk of matching messages. The result has a cursor from
    which to continue, unless this was the last chunk."""
    criteria = browse.PeekCriteria(
        message_id=request.message_id,
        group_id=request.group_id,
        subject=request.task,
        properties=request.properties,
        expr=request.expr,
        error=request.error,
        failure_group=request.group,
    )
    selection = bulk_actions.BulkFilter(
        queue=request.queue,
        states=request.states,
        jobs_only=request.jobs_only or bool(request.workflow),
        workflow_job_id=request.workflow,
        peek_filter=criteria,
        restore_dependents=request.restore,
    )
    progress = yield from bulk_actions.apply_to_next_page(
        request.action, selection, request.cursor, request.dry_run
    )
    if not (request.dry_run or progress.cursor):
        core.recent_counts.clear()  # The action is complete, and the cached counts are out of date.
    return progress


def _check_queue(name: str) -> TransactionPlan[None]:
    """Raises NotFound if `name` is not empty and no queue has it."""
    if name:
        check_nonempty_text(name)
        if not isinstance((yield catalog.look_up(name)), catalog.Queue):
            raise queue_not_found_error(name)
