"""Steps a second, and the memory of waiting jobs, next to DBOS on the same database.

    python -m venv .cache/steps
    .cache/steps/bin/pip install dbos==3.9.0 psutil pytest -e '.[postgres]'
    .cache/steps/bin/python -m bench.peers.steps

Each measurement is a new process on an empty database, which both enqueues and works. Steps do nothing.
On "file", both flush: mqlite has its default, and DBOS has SQLite's FULL. On "file without flushes", mqlite has
OFF, and DBOS has SQLite's NORMAL. PostgreSQL has its default durability.
DBOS starts its workflows directly, which spares it the polling of its queues.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from importlib import import_module

import psutil

from bench.harness import Result, print_table

LIBRARIES = ("mqlite", "dbos")
SHAPES = {"one job at a time, 100 steps each": (1, 100), "8 jobs at a time, 10 steps each": (8, 10)}
_WAITING_BATCH = {"mqlite": 1000, "dbos": 100}


def measure(library: str, what: str, options: argparse.Namespace) -> dict[str, float]:
    """Runs in the measured process."""
    flows = import_module(f"bench.peers.apps.{library}_steps")
    concurrency, steps = SHAPES.get(what, (1, 0))
    flows.start(concurrency)
    flows.run_flows(concurrency, 2)
    started, count, before = time.monotonic(), 0, psutil.Process().memory_info().rss
    if steps:
        while time.monotonic() - started < options.seconds:
            flows.run_flows(jobs := max(400 // steps, concurrency), steps)
            count += jobs * steps
        return {"rate": count / (time.monotonic() - started)}
    limit = options.waiting_seconds if library == "mqlite" else options.waiting_seconds / 8
    while count < options.waiting and time.monotonic() - started < limit:
        flows.add_waiting(number := min(_WAITING_BATCH[library], options.waiting - count))
        count += number
    took, process = time.monotonic() - started, psutil.Process()
    return {
        "count": count,
        "seconds": took,
        "before": before / 2**20,
        "after": process.memory_info().rss / 2**20,
        "idle": process.cpu_percent(options.seconds) / 100,
    }


def in_new_process(library: str, store: str, what: str) -> dict[str, float]:
    with ExitStack() as stack:
        if store == "PostgreSQL":
            from support.cluster import Cluster

            url = stack.enter_context(Cluster()).url
        else:
            url = os.path.join(stack.enter_context(tempfile.TemporaryDirectory()), "bench.db")
        # Without these variables DBOS has no key for its cloud, and no address for telemetry.
        env = {k: v for k, v in os.environ.items() if not k.startswith(("DBOS", "OTEL", "MQLITE"))}
        env["MQLITE_SYNC"] = "OFF" if store == "file without flushes" else "NORMAL"
        command = [sys.executable, "-m", "bench.peers.steps", *sys.argv[1:], "--as", library, what]
        output = subprocess.check_output(command, env=env | {"BENCH_URL": url}, text=True)
    figures: dict[str, float] = json.loads(output.splitlines()[-1])
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=3, help="for each rate")
    parser.add_argument("--waiting", type=int, default=100_000, help="jobs that wait for a signal")
    parser.add_argument(
        "--waiting-seconds", type=float, default=90, help="to park them; DBOS gets an eighth"
    )
    parser.add_argument("--waiting-on", choices=("file", "PostgreSQL"), default="file")
    parser.add_argument("--as", dest="role", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role:
        print(json.dumps(measure(options.role[0], options.role[1], options)), flush=True)
        os._exit(0)  # neither library should be shut down with so many waiting jobs
    results = []
    for store in ("file", "file without flushes", "PostgreSQL"):
        for shape in SHAPES:
            ours, theirs = (in_new_process(each, store, shape)["rate"] for each in LIBRARIES)
            value = f"{ours / theirs:.1f} ({ours:,.0f} / {theirs:,.0f})"
            name = f"steps/s, mqlite / DBOS, {store}, {shape}"
            results.append(Result(name, value, "at least 2", ours >= 2 * theirs))
    print_table(results)
    print(
        f"\n| {options.waiting_on} | waiting jobs | seconds | MiB before | MiB after | cores idle |"
    )
    print("|---" * 6 + "|")
    for library in LIBRARIES:
        found = in_new_process(library, options.waiting_on, "waiting")
        row = "| {} | {count:,} | {seconds:.0f} | {before:.0f} | {after:.0f} | {idle:.3f} |"
        print(row.format(library, **found), flush=True)


main()
