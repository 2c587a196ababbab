"""`mqlite observe`: prints the metrics of a database or broker, as a summary for people or in full
as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_age, format_value
from mqlite.durations import format_rfc3339
from mqlite.observation.schema import Observation, QueueGauges, StorageOperation
from mqlite.types.messages import MESSAGE_STATES

_TOP_QUEUES: Final = 5
"""How many queues are listed as the most active, and as the oldest."""


@session_command(
    "observe",
    help="Summarize queue contents and activity. Into a pipe or file, or with --output json, it"
    " prints every measurement as JSON; there, queues is null if collection.state is unavailable.",
    piped_format="json",
)
def observe(session: CommandSession) -> None:
    with session.connect() as mq:
        observation = mq.observe()
    if session.out.is_json:
        session.out.print_json(observation)
        return
    for label, value in _summary(observation):
        session.out.print_line(f"{label + ':':<15}{value}")


def _summary(observation: Observation) -> Iterator[tuple[str, str]]:
    """Yields the label and the text of each line of the summary."""
    uptime = format_age(observation.sampled_at_ms - observation.started_at_ms)
    yield "observed", f"{format_rfc3339(observation.sampled_at_ms)}, {uptime} after the start"
    if observation.queues is None:
        yield "queues", f"unknown: they cannot be read ({observation.collection.error_code})"
    else:
        yield from _queue_summary(observation.queues)
    event_counts: Counter[str] = Counter()
    for each in observation.messages:
        event_counts[each.event] += each.count
    yield "messages", _counts_text(event_counts) or "nothing was done"
    for operation in observation.storage.operations:
        if operation.count:
            yield f"{operation.operation}s", _operation_text(operation)
    for task in observation.maintenance:
        if task.diagnostics and task.diagnostics.consecutive_failures:
            failure_count = task.diagnostics.consecutive_failures
            explanation_text = task.diagnostics.failures[-1].explanation
            yield (
                "maintenance",
                f"{task.task} has failed {failure_count} times in a row: {explanation_text}",
            )
    if filter_failure_count := sum(each.count for each in observation.filters):
        yield (
            "filters",
            f"{filter_failure_count:,} messages were not delivered because a filter failed",
        )
    if observation.http.requests:
        by_code: Counter[str] = Counter()
        for request in observation.http.requests:
            by_code[request.code] += request.count
        yield "requests", _counts_text(by_code)


def _queue_summary(queues: Iterable[QueueGauges]) -> Iterator[tuple[str, str]]:
    queues = [*queues]
    kinds = Counter(queue.kind for queue in queues)
    yield "queues", f"{kinds['queue']:,}, and {kinds['subscription']:,} of subscriptions"
    state_counts: dict[str, int] = {
        state: sum(getattr(queue, state) for queue in queues) for state in MESSAGE_STATES
    }
    yield "they hold", _counts_text(state_counts) or "nothing"
    by_active_count = sorted(queues, key=lambda queue: -queue.active)[:_TOP_QUEUES]
    if busiest := [
        f"{format_value(queue.queue)} {queue.active:,}" for queue in by_active_count if queue.active
    ]:
        yield "most active", ", ".join(busiest)
    oldest = sorted(queues, key=lambda queue: -queue.oldest_message_age_seconds)[:_TOP_QUEUES]
    if ages := [
        f"{format_value(queue.queue)} {format_age(int(1000 * queue.oldest_message_age_seconds))}"
        for queue in oldest
        if queue.oldest_message_age_seconds
    ]:
        yield "oldest", ", ".join(ages)


def _operation_text(operation: StorageOperation) -> str:
    mean_ms = 1000 * operation.duration_seconds.sum / operation.count
    if operation.outcome == "ok":
        return f"{operation.count:,}, of {mean_ms:.1f}ms on average"
    last = operation.last_error
    explanation_text = (
        f", the last at {format_rfc3339(last.at_ms)}: {last.explanation}" if last else ""
    )
    return f"{operation.count:,} {operation.outcome} ({operation.error_code}){explanation_text}"


def _counts_text(numbers: dict[str, int]) -> str:
    return ", ".join(f"{number:,} {name}" for name, number in numbers.items() if number)
