"""`mqlite observe`: prints the queue's metrics, as a summary for people or in full as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from mqlite.cli.command import store_command
from mqlite.cli.connect import Session
from mqlite.cli.output import age, shown
from mqlite.durations import rfc3339
from mqlite.observation.schema import Observation, QueueGauges, StorageOperation
from mqlite.types.messages import STATES

_TOP_QUEUES: Final = 5
"""How many queues are listed as the most active, and as the oldest."""


@store_command(
    "observe",
    help="Summarize queue contents and activity. Into a pipe or file, or with --output json, it prints"
    " every measurement as JSON; there, queues is null if collection.state is unavailable.",
    piped="json",
)
def observe(session: Session) -> None:
    with session.connect() as mq:
        found = mq.observe()
    if session.out.json:
        session.out.document(found)
        return
    for label, value in _summary(found):
        session.out.line(f"{label + ':':<15}{value}")


def _summary(found: Observation) -> Iterator[tuple[str, str]]:
    since = age(found.sampled_at_ms - found.started_at_ms)
    yield "observed", f"{rfc3339(found.sampled_at_ms)}, {since} after the start"
    if found.queues is None:
        yield "queues", f"unknown: they cannot be read ({found.collection.error_code})"
    else:
        yield from _queues(found.queues)
    done: Counter[str] = Counter()
    for each in found.messages:
        done[each.event] += each.count
    yield "messages", _counted(done) or "nothing was done"
    for operation in found.storage.operations:
        if operation.count:
            yield f"{operation.operation}s", _operation(operation)
    for task in found.maintenance:
        if task.diagnostics and task.diagnostics.consecutive_failures:
            times = task.diagnostics.consecutive_failures
            why = task.diagnostics.failures[-1].explanation
            yield "maintenance", f"{task.task} has failed {times} times in a row: {why}"
    if failed := sum(each.count for each in found.filters):
        yield (
            "filters",
            f"{failed:,} messages missed a subscription because its filter failed",
        )
    if found.http.requests:
        by_code: Counter[str] = Counter()
        for request in found.http.requests:
            by_code[request.code] += request.count
        yield "requests", _counted(by_code)


def _queues(queues: Iterable[QueueGauges]) -> Iterator[tuple[str, str]]:
    queues = [*queues]
    kinds = Counter(queue.kind for queue in queues)
    yield "queues", f"{kinds['queue']:,}, and {kinds['subscription']:,} of subscriptions"
    held: dict[str, int] = {
        state: sum(getattr(queue, state) for queue in queues) for state in STATES
    }
    yield "they hold", _counted(held) or "nothing"
    longest = sorted(queues, key=lambda queue: -queue.active)[:_TOP_QUEUES]
    if busiest := [f"{shown(queue.queue)} {queue.active:,}" for queue in longest if queue.active]:
        yield "most active", ", ".join(busiest)
    oldest = sorted(queues, key=lambda queue: -queue.oldest_message_age_seconds)[:_TOP_QUEUES]
    if ages := [
        f"{shown(queue.queue)} {age(int(1000 * queue.oldest_message_age_seconds))}"
        for queue in oldest
        if queue.oldest_message_age_seconds
    ]:
        yield "oldest", ", ".join(ages)


def _operation(operation: StorageOperation) -> str:
    mean_ms = 1000 * operation.duration_seconds.sum / operation.count
    if operation.outcome == "ok":
        return f"{operation.count:,}, of {mean_ms:.1f}ms on average"
    last = operation.last_error
    why = f", the last at {rfc3339(last.at_ms)}: {last.explanation}" if last else ""
    return f"{operation.count:,} {operation.outcome} ({operation.error_code}){why}"


def _counted(numbers: dict[str, int]) -> str:
    return ", ".join(f"{number:,} {name}" for name, number in numbers.items() if number)
