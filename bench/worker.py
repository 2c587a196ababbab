"""`mqlite worker` of this checkout and of another revision, in turns: the drain of no-op messages from a file,
and the memory of the idle worker.

    python -m bench.worker REVISION [--rounds 5] [--messages 40000]

Needs git, and for the memory Linux. The time runs from the first handler call to the last; the log goes to
a file. Commits are not flushed.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.harness import Result, print_table
from bench.revisions import ROOT, source_of, without_flushes

APPLICATION = """
import itertools, os, time, mqlite

workers, calls, times = mqlite.Workers(), itertools.count(1), []
total = int(os.environ["MESSAGES"])

@workers.worker("q")
def handle(message):
    if (call := next(calls)) in (1, total):
        times.append(time.monotonic())
    if call == total:
        print(times[1] - times[0], flush=True)

if __name__ == "__main__":
    with mqlite.open("mq.db") as mq:
        mq.create_queue("q")
        for _ in range(total // 1000):
            mq.send_batch("q", [b"x" * 200] * 1000)
"""


class Drain(NamedTuple):
    rate: float
    cpu_us: float
    mib: float


def drain(source: Path, messages: int, level: str, concurrency: int) -> Drain:
    environment = os.environ | {
        **without_flushes(source),
        "MESSAGES": str(messages),
        "MQLITE_DB": "mq.db",
    }
    flags = [f"--log-level={level}", f"--concurrency={concurrency}"]
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        Path(folder, "app.py").write_text(APPLICATION)
        subprocess.run([sys.executable, "app.py"], cwd=folder, env=environment, check=True)
        command = [sys.executable, "-m", "mqlite", "worker", "app:workers", *flags]
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=log
        ) as worker:
            assert worker.stdout is not None
            seconds = float(worker.stdout.readline())
            time.sleep(0.3)
            processes = [psutil.Process(worker.pid), *psutil.Process(worker.pid).children()]
            cpu = sum(sum(each.cpu_times()[:2]) for each in processes)
            pss = sum(getattr(each.memory_full_info(), "pss", 0) for each in processes)
            worker.terminate()
            worker.communicate()
    return Drain(messages / seconds, cpu / messages * 1e6, pss / 2**20)


def measure(revision: str, rounds: int, messages: int) -> list[Result]:
    results = []
    with source_of(revision) as theirs:
        for level, concurrency in ("warning", 1), ("warning", 64), ("info", 1), ("info", 64):
            pairs = [
                [drain(source, messages, level, concurrency) for source in (ROOT / "src", theirs)]
                for _ in range(rounds)
            ]
            now, then = (
                Drain(*map(statistics.median, zip(*side, strict=True)))
                for side in zip(*pairs, strict=True)
            )
            value = (
                f"{now.rate / then.rate:.2f} ({now.rate:,.0f} and {then.rate:,.0f}/s); CPU with start-up"
                f" {now.cpu_us:.0f} and {then.cpu_us:.0f} µs; {now.mib:.0f} and {then.mib:.0f} MiB"
            )
            met = now.rate >= 0.9 * then.rate and now.mib < 65
            results.append(Result(f"{level}, concurrency {concurrency}", value, "0.9; 65 MiB", met))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("revision")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--messages", type=int, default=40_000, help="a multiple of 1000")
    arguments = parser.parse_args()
    print_table(measure(arguments.revision, arguments.rounds, arguments.messages))


if __name__ == "__main__":
    main()
