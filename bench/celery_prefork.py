"""One Celery application on Redis and on mqlite, in turns, with a prefork worker.

    python -m bench.celery_prefork [--tasks 10000] [--rounds 3] [--results] [--postgres]

Needs `redis-server` on PATH (or --redis-server), and the packages celery and redis. A producer
sends no-op tasks with `delay`; then a worker with two children and default settings drains them.
Redis keeps its data in memory only, and is compared with a file at OFF. "Redis, flushing" has
`appendfsync always`, and is compared with mqlite's default, on a file and on PostgreSQL.

Processor time is that of the producer or of the worker with
its children, plus the server's.

In a second table, each system is also the result backend, and the caller and the worker run at the
same time. Its processor time is that of the caller, the worker, its children and the server.
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import psutil

from bench.harness import Result, median_and_range, print_table

APP = """
import os, sys, time
from celery import Celery
import mqlite.integrations.celery

url, results = os.environ["BENCH_URL"], bool(os.environ["BENCH_RESULTS"])
app = Celery("bench", broker=url, backend=url if results else None)
if level := os.environ.get("BENCH_FILE_LEVEL"):
    app.conf.broker_transport_options = {"synchronous": level}
app.conf.worker_prefetch_multiplier = int(os.environ["BENCH_PREFETCH"])
done = os.open("done", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

@app.task(name="noop")
def noop(padding):
    os.write(done, b".")

@app.task(name="total")
def total(numbers):
    return sum(numbers)

if __name__ == "__main__":
    noop.delay("")
    print(flush=True)
    for _ in range(int(sys.argv[1])):
        noop.delay("x" * 200)
    print(flush=True)
    sys.stdin.read()
"""
CALLER = """
import sys
from celery import chord
from bench_app import total

TIMEOUT_S = 120

def stored(count):
    results = [total.delay([n, 1]) for n in range(count)]
    for result in results[-2:]:  # Each of the two children may have one of the last tasks.
        result.get(TIMEOUT_S)
    return lambda: [each.get(TIMEOUT_S) for each in results] == [*range(1, count + 1)]

def one_at_a_time(count):
    values = [total.delay([n, 1]).get(TIMEOUT_S) for n in range(count)]
    return lambda: values == [*range(1, count + 1)]

def in_a_chord(count):
    value = chord([total.s([n, 1]) for n in range(count)])(total.s()).get(TIMEOUT_S)
    return lambda: value == sum(range(1, count + 1))

for name in sys.argv[2:]:
    work = globals()[name]
    assert work(20)(), name  # This opens the connections and prepares the statements.
    print(flush=True)
    input()
    is_correct = work(int(sys.argv[1]))
    print(flush=True)
    input()
    assert is_correct(), name
    del is_correct  # Redis unsubscribes from the results now, and not during the next measurement.
"""
WORKLOADS = {
    "stored": "Stored results",
    "one_at_a_time": "`delay().get()`",
    "in_a_chord": "A chord",
}
WARM_UP = 200
TARGETS = {"enqueue": 1.0, "drain": 1.5}
PEERS = {"file, OFF": "Redis", "file": "Redis, flushing", "PostgreSQL": "Redis, flushing"}


class Rate(NamedTuple):
    per_second: float
    cpu_seconds_each: float


Place = dict[str, Any]
"""The directory and environment of a process, as arguments of `Popen`."""
Rounds = dict[str, list[dict[str, Rate]]]
"""For each system, the rates of each round."""


def cpu_seconds(pids: list[int]) -> float:
    total = 0.0
    for parent in map(psutil.Process, pids):
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total += sum(process.cpu_times()[:4])
    return total


def timed(pids: list[int], work: Callable[[], int]) -> Rate:
    cpu, started = cpu_seconds(pids), time.perf_counter()
    count = work()
    seconds = time.perf_counter() - started
    return Rate(count / seconds, (cpu_seconds(pids) - cpu) / count)


def prepare(url: str, folder: Path, options: argparse.Namespace, *, results: bool) -> Place:
    (folder / "bench_app.py").write_text(APP)
    environment = {name: value for name, value in os.environ.items() if "CELERY" not in name} | {
        "BENCH_URL": url,
        "BENCH_RESULTS": "1" * results,
        "BENCH_PREFETCH": str(options.prefetch_multiplier),
        "C_FORCE_ROOT": "1",
    }
    return {"cwd": folder, "env": environment}


@contextmanager
def running_worker(place: Place) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "celery", "-A", "bench_app", "worker", "-c", "2"]
    with (
        (place["cwd"] / "log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log, **place) as worker,
    ):
        try:
            yield worker
        finally:
            worker.terminate()


def run_round(
    url: str, servers: list[int], folder: Path, options: argparse.Namespace
) -> dict[str, Rate]:
    place = prepare(url, folder, options, results=options.results)
    command = [sys.executable, "bench_app.py", str(options.tasks)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **place
    ) as producer:
        producer.stdout.readline()
        enqueue = timed(
            [producer.pid, *servers], lambda: producer.stdout.readline() and options.tasks
        )

    def wait_for(count: int) -> int:
        while (finished := (folder / "done").stat().st_size) < count:
            if worker.poll() is not None:
                raise RuntimeError((folder / "log").read_text())
            time.sleep(0.01)
        return finished

    with running_worker(place) as worker:
        before = wait_for(WARM_UP)
        drain = timed([worker.pid, *servers], lambda: wait_for(options.tasks) - before)
    return {"enqueue": enqueue, "drain": drain}


def run_workloads(
    url: str, servers: list[int], folder: Path, options: argparse.Namespace
) -> dict[str, Rate]:
    place = prepare(url, folder, options, results=True)
    command = [sys.executable, "-c", CALLER, str(options.result_tasks), *WORKLOADS]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}

    def resume_caller() -> int:
        caller.stdin.write(b"\n")
        if not caller.stdout.readline() and caller.wait():
            raise RuntimeError(
                f"the caller failed; the worker said:\n{(folder / 'log').read_text()}"
            )
        return options.result_tasks

    rates = {}
    with running_worker(place) as worker, subprocess.Popen(command, **pipes, **place) as caller:
        caller.stdout.readline()
        for workload in WORKLOADS:
            rates[workload] = timed([caller.pid, worker.pid, *servers], resume_caller)
            resume_caller()  # It checks the results, and warms up the next workload.
    return rates


@contextmanager
def on_redis(
    folder: Path, options: argparse.Namespace, flushes: bool = False
) -> Iterator[tuple[str, list[int]]]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [options.redis_server, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    if flushes:
        command += ["--appendonly", "yes", "--appendfsync", "always"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server:
        try:
            if not any("Ready to accept" in line for line in server.stdout):
                raise RuntimeError("Redis did not start")
            yield f"redis://127.0.0.1:{port}/0", [server.pid]
        finally:
            server.terminate()


@contextmanager
def on_file(
    folder: Path, options: argparse.Namespace, level: str = "NORMAL"
) -> Iterator[tuple[str, list[int]]]:
    with patch.dict(os.environ, BENCH_FILE_LEVEL=level):
        yield f"mqlite+sqlite:///{folder / 'jobs.db'}", []


@contextmanager
def on_postgres(folder: Path, options: argparse.Namespace) -> Iterator[tuple[str, list[int]]]:
    sys.path.append(str(Path(__file__).parents[1] / "tests"))
    from support.cluster import Cluster

    with Cluster() as cluster:
        pid = int((cluster.folder / "postmaster.pid").read_text().split()[0])
        yield f"mqlite+{cluster.url}", [pid]


def measure(run: Callable[..., dict[str, Rate]], options: argparse.Namespace) -> Rounds:
    brokers = {
        "Redis": on_redis,
        "file, OFF": partial(on_file, level="OFF"),
        "Redis, flushing": partial(on_redis, flushes=True),
        "file": on_file,
    } | ({"PostgreSQL": on_postgres} if options.postgres else {})
    rounds: Rounds = {name: [] for name in brokers}
    for _ in range(options.rounds):
        for name, broker in brokers.items():
            with ExitStack() as stack:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                url, servers = stack.enter_context(broker(folder, options))
                rounds[name].append(run(url, servers, folder, options))
    return rounds


def compare_with_targets(rounds: Rounds) -> list[Result]:
    def median(name: str, phase: str) -> Rate:
        return Rate(
            *map(statistics.median, zip(*(each[phase] for each in rounds[name]), strict=True))
        )

    results = []
    for name in (name for name in rounds if name not in PEERS.values()):
        for phase, least in TARGETS.items():
            ours, redis = median(name, phase), median(PEERS[name], phase)
            ratio = ours.per_second / redis.per_second
            value = (
                f"{ratio:.2f} ({ours.per_second:,.0f}/s, Redis {redis.per_second:,.0f}/s; processor time"
                f" {ours.cpu_seconds_each * 1e6:.0f} µs, Redis {redis.cpu_seconds_each * 1e6:.0f} µs)"
            )
            results.append(
                Result(
                    f"Celery {phase}, {name} / {PEERS[name]}",
                    value,
                    f"at least {least}",
                    ratio >= least,
                )
            )
    return results


def print_workloads(rounds: Rounds) -> None:
    print("| for each task | broker and backend | elapsed, ms | processor time, ms |")
    print("|---|---|---|---|")
    for workload, title in WORKLOADS.items():
        for name, its_rounds in rounds.items():
            rates = [each[workload] for each in its_rounds]
            elapsed = median_and_range([1000 / rate.per_second for rate in rates], ".2f")
            cpu = median_and_range([1000 * rate.cpu_seconds_each for rate in rates], ".2f")
            print(f"| {title} | {name} | {elapsed} | {cpu} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--result-tasks", type=int, default=1000, help="for the second table")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--prefetch-multiplier", type=int, default=4)
    parser.add_argument("--results", action="store_true", help="store results in the first table")
    parser.add_argument("--postgres", action="store_true", help="also measure PostgreSQL")
    parser.add_argument("--redis-server", default="redis-server")
    options = parser.parse_args()
    print_table(compare_with_targets(measure(run_round, options)))
    print()
    print_workloads(measure(run_workloads, options))


if __name__ == "__main__":
    main()
