"""`mqlite task-stats`: counts, throughput, failure rate and times of each task."""

from __future__ import annotations

from mqlite.cli.command import DURATION, option, store_command
from mqlite.cli.connect import Session
from mqlite.cli.output import named, shown, span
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
    with session.visit() as mq:
        found = mq.task_stats(queue, window=window, fresh=True)
    session.out.rows(found, _line, none="(no tasks)")


def _line(stats: TaskStats) -> str:
    facts = {"queue": stats.queue, **{state: str(n or "") for state, n in stats.counts.items()}}
    if attempts := stats.succeeded + stats.failed:
        facts |= {
            "attempts": str(attempts),
            "per-minute": f"{60 * stats.per_second:.1f}",
            "failure-rate": f"{stats.failure_rate:.1%}",
            "waited": _times(stats.waiting),
            "ran": _times(stats.running),
        }
    return f"{shown(stats.task or '-')}{named(facts)}"


def _times(found: Percentiles | None) -> str:
    return "/".join(map(span, (found.p50_ms, found.p95_ms, found.p99_ms))) if found else ""
