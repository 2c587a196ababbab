"""Several processes on one file: this checkout, and in turns with it a REVISION if one is given.

    python -m bench.processes [REVISION] [--rounds 5] [--seconds 2] [--only WORD]

A revision needs git. All send single messages of 200 bytes to a new file (without flushes). The neighbour opens the
file first. An idle one is a receiver that waits on another queue.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.harness import Result, print_table
from bench.revisions import ROOT, source_of, without_flushes

PROGRAM = """
import json, os, random, sys, threading, time, mqlite

database, role, seconds, pace = sys.argv[1], sys.argv[2], *map(float, sys.argv[3:])
mq = mqlite.open(database, synchronous=os.environ["MQLITE_SYNC"])
times, errors = [], []

def send(until):
    due = time.monotonic() + random.random() * pace
    while (began := time.monotonic()) < until:
        if began < due:
            time.sleep(due - began)
            began = time.monotonic()
        due += pace
        try:
            mq.send("q", b"%-200d" % time.monotonic_ns())
        except mqlite.MqliteError as error:
            errors.append(error)
        times.append(time.monotonic() - began)

def receive(queue):
    while True:
        for message in mq.receive(queue, wait=20):
            times.append((time.monotonic_ns() - int(message.body)) / 1e9)
            message.complete()

def compute():
    while True:
        sum(i * i for i in range(100_000))

def background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()

if not role.startswith("send"):
    mq.create_queue("q")
    mq.create_queue("other")
if role in ("idle", "receive"):
    background(receive, "other" if role == "idle" else "q")
print(flush=True)
sys.stdin.readline()
if role == "compute":
    for _ in range(4):
        background(compute)
    send(time.monotonic() + seconds)
elif role == "send":
    send(time.monotonic() + seconds)
elif role in ("alone", "threads"):
    until = time.monotonic() + seconds
    threads = [threading.Thread(target=send, args=[until]) for _ in range(4 if role == "threads" else 1)]
    for step in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            step(thread)
else:
    sys.stdin.readline()
print(json.dumps([times, len(errors)]), flush=True)
sys.stdin.read()
"""
"""Uses nothing that an old revision lacks. Prints the seconds that each message took."""


class Run(NamedTuple):
    times: list[float]
    errors: int
    seconds: float

    @property
    def rate(self) -> float:
        return len(self.times) / self.seconds

    @property
    def median_ms(self) -> float:
        return statistics.median(self.times) * 1e3

    @property
    def p99_ms(self) -> float:
        return sorted(self.times)[len(self.times) * 99 // 100] * 1e3

    @property
    def longest_ms(self) -> float:
        return max(self.times) * 1e3


@contextmanager
def _process(source: Path, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM, *map(str, arguments)],
        env=os.environ | without_flushes(source),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def _line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return str(process.stdout.readline())


def run(source: Path, seconds: float, neighbour: str, senders: int, pace: float = 0) -> Run:
    """What the senders measure; or the neighbour, if it receives or is alone."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        start = partial(_process, source, Path(folder, "mq.db"))
        first = stack.enter_context(start(neighbour, seconds, 0.05 * (neighbour == "compute")))
        _line(first)
        others = [stack.enter_context(start("send", seconds, pace)) for _ in range(senders)]
        for process in others:
            _line(process)
        for process in (first, *others):
            print(file=process.stdin, flush=True)
        reports = [json.loads(_line(process)) for process in others]
        if neighbour == "receive" or not senders:
            print(file=first.stdin, flush=True)
            reports = [json.loads(_line(first))]
    return Run([t for times, _ in reports for t in times], sum(n for _, n in reports), seconds)


class Case(NamedTuple):
    name: str
    work: tuple[str, int, float]
    figure: str
    target: str
    met: Callable[[float, float], bool]
    """Given our figure and theirs."""


CASES = (
    Case("one process alone", ("alone", 0, 0), "rate", "0.95", lambda a, b: a >= 0.95 * b),
    Case("four threads alone", ("threads", 0, 0), "rate", "0.95", lambda a, b: a >= 0.95 * b),
    Case("a sender, idle worker", ("idle", 1, 0), "rate", "1.8", lambda a, b: a >= 1.8 * b),
    Case("8 senders at 100/s", ("idle", 8, 0.01), "median_ms", "0.6", lambda a, b: a <= 0.6 * b),
    Case("a sender, busy producer", ("compute", 1, 0.01), "p99_ms", "10 ms", lambda a, _: a < 10),
    Case("8 saturated senders", ("idle", 8, 0), "rate", "0.6", lambda a, b: a >= 0.6 * b),
    Case("32 saturated senders", ("idle", 32, 0), "longest_ms", "1 s", lambda a, _: a < 1000),
    Case("to a waiting receiver", ("receive", 1, 0.01), "median_ms", "1.0", lambda a, b: a <= b),
)


def measure_checkout(case: Case, rounds: int, seconds: float) -> Result:
    runs = [run(ROOT / "src", seconds, *case.work) for _ in range(rounds)]
    middle = max if case.figure == "longest_ms" else statistics.median
    figure = middle([getattr(each, case.figure) for each in runs])
    rate, errors = statistics.median(each.rate for each in runs), sum(each.errors for each in runs)
    value = f"{case.figure} {figure:,.2f}; {rate:,.0f}/s; {errors} errors"
    return Result(case.name, value, "no errors", not errors)


def measure(revision: str, rounds: int, seconds: float, only: str = "") -> list[Result]:
    if not revision:
        return [measure_checkout(case, rounds, seconds) for case in CASES if only in case.name]
    results = []
    with source_of(revision) as theirs:
        for case in (each for each in CASES if only in each.name):
            pairs = [
                [run(source, seconds, *case.work) for source in (ROOT / "src", theirs)]
                for _ in range(rounds)
            ]
            ours, before = ([pair[side] for pair in pairs] for side in (0, 1))
            middle = max if case.figure == "longest_ms" else statistics.median
            now, then = (middle([getattr(r, case.figure) for r in runs]) for runs in (ours, before))
            rates = [statistics.median(r.rate for r in runs) for runs in (ours, before)]
            errors = sum(each.errors for each in ours)
            value = (
                f"{case.figure} {now / then:.2f} ({now:,.2f} and {then:,.2f}); "
                f"{rates[0]:,.0f} and {rates[1]:,.0f}/s; {errors} errors"
            )
            results.append(
                Result(case.name, value, case.target, case.met(now, then) and not errors)
            )
    return results


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("revision", nargs="?", default="")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--only", default="", help="the cases whose name contains this")
    arguments = parser.parse_args()
    print_table(measure(arguments.revision, arguments.rounds, arguments.seconds, arguments.only))


if __name__ == "__main__":
    main()
