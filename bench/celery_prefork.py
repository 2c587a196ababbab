"""One Celery application on Redis and on mqlite, in turns, with a prefork worker.

    python -m bench.celery_prefork [--tasks 10000] [--rounds 3] [--results] [--postgres]

Needs `redis-server` on PATH (or --redis-server), and the packages celery and redis. A producer
sends no-op tasks with `delay`; then a worker with two children and default settings drains them.
Redis keeps its data in memory only. Processor time is that of the producer or of the worker with
its children, plus the server's.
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
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.harness import Result, print_table

APP = """
import os, sys, time
from celery import Celery
import mqlite.integrations.celery

url, results = os.environ["BENCH_URL"], bool(os.environ["BENCH_RESULTS"])
app = Celery("bench", broker=url, backend=url if results else None)
app.conf.worker_prefetch_multiplier = int(os.environ["BENCH_PREFETCH"])
done = os.open("done", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

@app.task(name="noop")
def noop(padding):
    os.write(done, b".")

if __name__ == "__main__":
    noop.delay("")
    print(flush=True)
    for _ in range(int(sys.argv[1])):
        noop.delay("x" * 200)
    print(flush=True)
    sys.stdin.read()
"""
WARM_UP = 200
TARGETS = {"enqueue": 1.0, "drain": 1.5}


class Rate(NamedTuple):
    per_second: float
    cpu_seconds_each: float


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


def run_round(
    url: str, servers: list[int], folder: Path, options: argparse.Namespace
) -> dict[str, Rate]:
    (folder / "bench_app.py").write_text(APP)
    environment = {name: value for name, value in os.environ.items() if "CELERY" not in name} | {
        "BENCH_URL": url,
        "BENCH_RESULTS": "1" * options.results,
        "BENCH_PREFETCH": str(options.prefetch_multiplier),
        "C_FORCE_ROOT": "1",
    }
    place = {"cwd": folder, "env": environment}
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

    command = [sys.executable, "-m", "celery", "-A", "bench_app", "worker", "-c", "2"]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log, **place) as worker,
    ):
        try:
            before = wait_for(WARM_UP)
            drain = timed([worker.pid, *servers], lambda: wait_for(options.tasks) - before)
        finally:
            worker.terminate()
    return {"enqueue": enqueue, "drain": drain}


@contextmanager
def on_redis(folder: Path, options: argparse.Namespace) -> Iterator[tuple[str, list[int]]]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [options.redis_server, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server:
        try:
            if not any("Ready to accept" in line for line in server.stdout):
                raise RuntimeError("Redis did not start")
            yield f"redis://127.0.0.1:{port}/0", [server.pid]
        finally:
            server.terminate()


@contextmanager
def on_file(folder: Path, options: argparse.Namespace) -> Iterator[tuple[str, list[int]]]:
    yield f"mqlite+sqlite:///{folder / 'jobs.db'}", []


@contextmanager
def on_postgres(folder: Path, options: argparse.Namespace) -> Iterator[tuple[str, list[int]]]:
    sys.path.append(str(Path(__file__).parents[1] / "tests"))
    from support.cluster import Cluster

    with Cluster() as cluster:
        pid = int((cluster.folder / "postmaster.pid").read_text().split()[0])
        yield f"mqlite+{cluster.url}", [pid]


def measure(options: argparse.Namespace) -> list[Result]:
    brokers = {"Redis": on_redis, "file": on_file} | (
        {"PostgreSQL": on_postgres} if options.postgres else {}
    )
    rounds: dict[str, list[dict[str, Rate]]] = {name: [] for name in brokers}
    for _ in range(options.rounds):
        for name, broker in brokers.items():
            with ExitStack() as stack:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                url, servers = stack.enter_context(broker(folder, options))
                rounds[name].append(run_round(url, servers, folder, options))

    def median(name: str, phase: str) -> Rate:
        return Rate(
            *map(statistics.median, zip(*(each[phase] for each in rounds[name]), strict=True))
        )

    results = []
    for name in [*brokers][1:]:
        for phase, least in TARGETS.items():
            ours, redis = median(name, phase), median("Redis", phase)
            ratio = ours.per_second / redis.per_second
            value = (
                f"{ratio:.2f} ({ours.per_second:,.0f}/s, Redis {redis.per_second:,.0f}/s; processor time"
                f" {ours.cpu_seconds_each * 1e6:.0f} µs, Redis {redis.cpu_seconds_each * 1e6:.0f} µs)"
            )
            results.append(
                Result(f"Celery {phase}, {name}", value, f"at least {least}", ratio >= least)
            )
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--prefetch-multiplier", type=int, default=4)
    parser.add_argument("--results", action="store_true", help="store results, too")
    parser.add_argument("--postgres", action="store_true", help="also measure PostgreSQL")
    parser.add_argument("--redis-server", default="redis-server")
    print_table(measure(parser.parse_args()))


if __name__ == "__main__":
    main()
