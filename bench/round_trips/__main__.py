"""Round trips and times through a relay that delays the database's traffic.

    python -m bench.round_trips [--delay 2 30] [--trace] [SIDE...]

The sides are mqlite on PostgreSQL, through PgBouncer, behind a broker beside PostgreSQL, on libSQL's
stand-in and under Celery, and the peers in requirements.txt. Each worker runs one task at a time.
A cell has the round trips in series at the longest delay, and the milliseconds at each delay.
Handshakes count; TLS and passwords would add more. `--trace` prints the start of each statement.
"""

from __future__ import annotations

import argparse
import multiprocessing
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor

from bench.round_trips.run import Figure
from bench.round_trips.sides import MODULE_BY_SIDE, measure


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("sides", nargs="*", help=", ".join(MODULE_BY_SIDE))
    parser.add_argument("--delay", type=float, nargs="+", default=[2, 30], metavar="MS")
    parser.add_argument("--trace", action="store_true")
    options = parser.parse_args()
    sides = options.sides or [*MODULE_BY_SIDE]
    if unknown := {*sides} - MODULE_BY_SIDE.keys():
        parser.error(f"unknown sides: {', '.join(sorted(unknown))}")
    rows: dict[str, dict[str, list[Figure]]] = defaultdict(lambda: defaultdict(list))
    for side in sides:
        for delay_ms in sorted(options.delay):
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                figures = process.submit(measure, side, delay_ms, options.trace).result()
            for name, figure in figures.items():
                rows[name][side].append(figure)
    print(f"| | {' | '.join(sides)} |\n|---|{'---|' * len(sides)}")
    for name, by_side in rows.items():
        print(f"| {name} | {' | '.join(format_cell(by_side[side]) for side in sides)} |")


def format_cell(figures: list[Figure]) -> str:
    if not figures:
        return ""
    times = "/".join(f"{each.ms:.{int(each.ms < 10)}f}" for each in figures)
    trips = figures[-1].trips
    return f"{trips:.{0 if trips >= 10 else 2}f}".removesuffix(".00") + f": {times}"


if __name__ == "__main__":
    main()
