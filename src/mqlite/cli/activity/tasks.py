"""`mqlite task-stats`: counts, throughput, failure rate and times of each task.

`session.connect_existing()` opens the queue of a running application. For text output, `format_value` quotes a value
if needed, and `format_fields` formats the non-empty values of a dict as ` key=value`. `span` formats a
duration.
"""

from __future__ import annotations

from mqlite.cli.command import DURATION, option, store_command
from mqlite.cli.connect import Session
from mqlite.cli.output import format_fields, format_value, span
from mqlite.types.activity import Percentiles, TaskStats


@store_command(
    "task-stats",
    help="For each task: counts by state, throughput, failure rate, and the 50th, 95th and 99th"
    " percentile of waiting and running time.",
)
@option("--queue", default="", help="only in this queue")
@option(
    "--window", type=DURATION, default="1h", help="how far back to count attempts (default: 1h)"
)
def task_stats(session: Session, queue: str, window: str) -> None:
    with session.connect_existing() as mq:
        all_stats = mq.task_stats(queue, window=window, fresh=True)
    session.out.rows(all_stats, _stats_line, none="(no tasks)")


def _stats_line(stats: TaskStats) -> str:
    facts = {"queue": stats.queue, **{state: str(n or "") for state, n in stats.counts.items()}}
    if attempts := stats.succeeded + stats.failed:
        facts |= {
            "attempts": str(attempts),
            "per-minute": f"{60 * stats.per_second:.1f}",
            "failure-rate": f"{stats.failure_rate:.1%}",
            "waited": _percentiles_text(stats.waiting),
            "ran": _percentiles_text(stats.running),
        }
    return f"{format_value(stats.task or '-')}{format_fields(facts)}"


def _percentiles_text(percentiles: Percentiles | None) -> str:
    return (
        "/".join(map(span, (percentiles.p50_ms, percentiles.p95_ms, percentiles.p99_ms)))
        if percentiles
        else ""
    )
