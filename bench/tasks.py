"""Tasks through `mqlite worker` in this checkout: processor time at a low rate, the time from enqueue to
result, and tasks that wait as a share of their ideal rate. A REVISION is measured too, in turns.

    python -m bench.tasks [REVISION] [--rounds 3] [--url URL] [--only WORD]

A revision needs git. Without `--url` each run has a new file, without flushes. With a PostgreSQL URL
it has a new schema, at the default level.
"""

from __future__ import annotations

import argparse
import os
import secrets
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.harness import Result, print_table
from bench.revisions import ROOT, source_of, without_flushes

APPLICATION = """
import asyncio, os, statistics, sys, time, mqlite

app = mqlite.App(os.environ["QUEUE_URL"])

@app.task(name="add")
def add(x: int) -> int:
    return x + 1

@app.task(name="wait")
def wait(seconds: float) -> None:
    time.sleep(seconds)

@app.task(name="wait_async")
async def wait_async(seconds: float) -> None:
    await asyncio.sleep(seconds)

@app.task(name="limited", limit=mqlite.limit("k:{key}", concurrency=2))
def limited(key: int, seconds: float) -> None:
    time.sleep(seconds)

def processor_time():
    def used():
        return sum(sum(each.cpu_times()[:2]) for each in [worker, *worker.children(True)])

    before, began = used(), time.monotonic()
    for number in range(600):
        job = add.enqueue(number)
        time.sleep(max(began + (number + 1) / 100 - time.monotonic(), 0))
    job.result(timeout="30s")
    return (used() - before) / 600 * 1e6

def round_trip():
    def once():
        began = time.perf_counter()
        add.enqueue(1).result(timeout="30s")
        return time.perf_counter() - began

    return statistics.median(once() for _ in range(300)) * 1e3

def drain(jobs, ideal=1):
    app.mq.pause_queue("default")
    for start in range(0, len(jobs), 1000):
        last = app.enqueue_batch(jobs[start : start + 1000])[-1]
    began = time.perf_counter()
    app.mq.resume_queue("default")
    last.result(timeout="5m")
    while app.mq.stats("default").total:
        time.sleep(0.005)
    return len(jobs) / (time.perf_counter() - began) / ideal

if __name__ == "__main__":
    import psutil

    app.prepare()
    flags = ["--concurrency", sys.argv[1], "--log-level", "warning"]
    command = [sys.executable, "-m", "mqlite", "worker", "shapes:app", *flags]
    worker = psutil.Popen(command, stdout=-3)
    try:
        add.enqueue(1).result(timeout="30s")
        time.sleep(0.3)
        print(eval(sys.argv[2]))
    finally:
        worker.terminate()
        worker.wait()
"""
SHAPES = {
    "processor time at 100 tasks a second, µs": (1, "processor_time()"),
    "from enqueue to result, ms": (4, "round_trip()"),
    "no-op tasks a second": (1, "drain([add.job(1) for _ in range(20000)])"),
    "5 ms, 1 thread": (1, "drain([wait.job(0.005) for _ in range(400)], 200)"),
    "20 ms, 32 threads": (32, "drain([wait.job(0.02) for _ in range(4000)], 1600)"),
    "100 ms, 500 coroutines": (500, "drain([wait_async.job(0.1) for _ in range(20000)], 5000)"),
    "20 ms, 32 threads, a limit of 2 for each of 50 keys": (
        32,
        "drain([limited.job(n % 50, 0.02) for n in range(3000)], 1600)",
    ),
}
"""The worker's concurrency, and what the application evaluates."""


def run(source: Path, url: str, concurrency: int, shape: str) -> float:
    if url:
        url += f"{'&' if '?' in url else '?'}schema=bench_{secrets.token_hex(4)}"
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "shapes.py").write_text(APPLICATION)
        environment = os.environ | without_flushes(source) | {"QUEUE_URL": url or "mq.db"}
        if url:
            environment["MQLITE_SYNC"] = "NORMAL"
        command = [sys.executable, "shapes.py", str(concurrency), shape]
        return float(subprocess.check_output(command, cwd=folder, env=environment))


def measure(revision: str, rounds: int, url: str, only: str) -> list[Result]:
    results = []
    names = [name for name in SHAPES if only in name]
    if not revision:
        for name in names:
            figure = statistics.median(run(ROOT / "src", url, *SHAPES[name]) for _ in range(rounds))
            results.append(Result(name, f"{figure:,.2f}", "", True))
        return results
    with source_of(revision) as theirs:
        for name in names:
            pairs = [
                [run(source, url, *SHAPES[name]) for source in (ROOT / "src", theirs)]
                for _ in range(rounds)
            ]
            now, then = map(statistics.median, zip(*pairs, strict=True))
            value = f"{now / then:.2f} ({now:,.2f} and {then:,.2f})"
            ratio = then / now if name.endswith(("µs", "ms")) else now / then
            results.append(Result(name, value, "no worse", ratio >= 0.95))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("revision", nargs="?", default="")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--url", default="")
    parser.add_argument("--only", default="", help="run the shapes whose name has this word")
    arguments = parser.parse_args()
    print_table(measure(arguments.revision, arguments.rounds, arguments.url, arguments.only))


if __name__ == "__main__":
    main()
