"""mqlite's tasks next to other Python job queues, in interleaved rounds.

    python3.13 -m venv .cache/peers
    .cache/peers/bin/pip install -r bench/peers/requirements.txt -e '.[postgres,broker]'
    .cache/peers/bin/python -m bench.peers [--short]

It needs `redis-server` on PATH, and PostgreSQL as the tests do. Every measurement gets an empty store.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections import defaultdict
from contextlib import ExitStack, suppress

from bench.harness import Result, median_and_range, print_table
from bench.peers.contenders import (
    CONTENDERS,
    FILE,
    HUEY,
    LOGGING,
    MEASURES,
    PGQUEUER,
    POLLING,
    POSTGRES,
    REALISTIC,
    SHORT,
    STORING,
)
from bench.peers.trial import Figures, Trial

COLUMNS = {
    "task": ("singly, tasks/s", ",.0f"),
    "bulk": ("in bulk", ",.0f"),
    "drain": ("drain", ",.0f"),
    "drain_us": ("CPU per drained task, µs", ".0f"),
    "median": ("latency, median, ms", ".1f"),
    "p99": ("99th percentile", ".1f"),
    "cores": ("cores at 100/s", ".3f"),
    "idle": ("cores idle", ".4f"),
    "memory": ("MiB", ".0f"),
}


def measure(plan: dict[str, list[str]], options: argparse.Namespace) -> dict[str, Figures]:
    """Prints all figures, and returns their medians. A queue that fails is reported and left out."""
    rounds: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in plan}
    for _ in range(options.rounds):
        for kind in MEASURES:
            for name in (name for name in plan if kind in plan[name]):
                try:
                    with ExitStack() as stack:
                        trial = Trial(CONTENDERS[name], stack, options.seconds, options.jobs)
                        figures = getattr(trial, kind)()
                except RuntimeError as error:
                    print(f"{name}, {kind}: {error}", file=sys.stderr)
                    continue
                print(f"{name}:", *(f"{k}={v:.5g}" for k, v in figures.items()), file=sys.stderr)
                for key, value in figures.items():
                    rounds[name][key].append(value)
    print_figures(rounds)
    return {
        name: {key: statistics.median(values) for key, values in found.items()}
        for name, found in rounds.items()
    }


def print_figures(found: dict[str, dict[str, list[float]]]) -> None:
    print("| queue | durability |", " | ".join(title for title, _ in COLUMNS.values()), "|")
    print("|---" * (2 + len(COLUMNS)) + "|")
    for name, figures in found.items():
        cells = [
            median_and_range(figures[k], form) if k in figures else ""
            for k, (_, form) in COLUMNS.items()
        ]
        print(f"| {name} | {CONTENDERS[name].durability} |", " | ".join(cells), "|")


def goals(found: dict[str, Figures]) -> list[Result]:
    """Those for which both sides were measured."""
    ratios = [
        ("`enqueue` / `send`, file", (FILE, "job"), (FILE, "message"), "at least", 0.6),
        ("the same on PostgreSQL", (POSTGRES, "job"), (POSTGRES, "message"), "at least", 0.6),
        ("`send` on PostgreSQL / pgqueuer", (POSTGRES, "message"), (PGQUEUER, "task"), "at least", 1),
        (f"drain, file / {HUEY}", (FILE, "drain"), (HUEY, "drain"), "at least", 3),
        ("drain with default logging / without", (LOGGING, "drain"), (FILE, "drain"), "at least", 0.75),
        ("median latency on PostgreSQL / pgqueuer", (POSTGRES, "median"), (PGQUEUER, "median"), "at most", 1),
        (f"cores at 100 tasks/s, file / {HUEY}", (FILE, "cores"), (HUEY, "cores"), "at most", 1.4),
        (f"cores at 100 tasks/s, file / {POLLING}", (FILE, "cores"), (POLLING, "cores"), "reported", 0),
        ("single enqueue, file / huey on SQLite", (FILE, "task"), ("huey, SQLite", "task"), "at least", 0.5),
        *(
            (f"{key}, both flushing, file / {peer}", (f"{FILE}, flushing", key), (f"{peer}, flushing", key), "reported", 0)
            for peer in (HUEY, "huey, SQLite") for key in ("task", "drain")
        ),
    ]  # fmt: skip
    for name in REALISTIC:
        peer, _, kind = name.partition(", realistic")
        if peer != POSTGRES:
            sides = (f"{POSTGRES}, realistic{kind}", "drain"), (name, "drain")
            least = 0.7 if peer == STORING and "200 at a time" in kind else 1
            ratios.append((f"drain / {name}", *sides, "at least", least))
    results = []
    for name, *sides, bound, target in ratios:
        with suppress(KeyError):
            ours, theirs = (found[queue][key] for queue, key in sides)
            ratio = ours / theirs
            met = ratio <= target if bound == "at most" else ratio >= target
            value = f"{ratio:.2f} ({ours:,.5g} / {theirs:,.5g})"
            results.append(Result(name, value, f"{bound} {target}" if target else bound, met))
    with suppress(KeyError):
        idle = found[FILE]["idle"]
        results.append(
            Result("idle worker, file", f"{idle:.2%} of a core", "under 0.5%", idle < 0.005)
        )
    return results


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--short", action="store_true", help="only what the goals need")
    parser.add_argument("--realistic", action="store_true", help="only the realistic tasks")
    parser.add_argument("--only", action="append", choices=CONTENDERS, help="may be repeated")
    parser.add_argument("--measure", action="append", choices=MEASURES, help="may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="scales each measurement")
    parser.add_argument("--jobs", type=int, default=15_000, help="waiting before a drain")
    options = parser.parse_args()
    wanted = SHORT if options.short else {name: each.measures for name, each in CONTENDERS.items()}
    plan = {
        name: [kind for kind in kinds if kind in (options.measure or MEASURES)]
        for name, kinds in wanted.items()
        if name in (options.only or (REALISTIC if options.realistic else CONTENDERS))
    }
    found = measure(plan, options)
    print()
    print_table(goals(found))


main()
