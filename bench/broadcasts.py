"""Broadcasts to three processes, next to PostgreSQL's NOTIFY and Redis's publish and subscribe.

    python -m bench.broadcasts [--rounds 5] [--seconds 2] [--only SIDE ...] [--idle]

It needs `redis-server` on PATH, and the package redis. One thread sends values of about 40 bytes, and
each follower checks that it gets them all in order. The sides run in turns, and none flushes:
the file has `synchronous="OFF"`, and PostgreSQL `fsync=off`.
`--idle` instead compares a process that has 1,000 idle loops with one that has a single loop.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import statistics
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import psycopg

import mqlite
from bench.harness import median_and_range
from bench.message_peers.servers import SIDES
from support.cluster import Cluster
from support.external import free_port
from support.patience import eventually

FOLLOWERS = 3
QUIET_RATE = 100
IDLE_S = 20
_processes = multiprocessing.get_context("spawn")


@contextmanager
def sender(side: str, url: str) -> Iterator[Callable[[Any], object]]:
    if side == "NOTIFY":
        with psycopg.connect(url, autocommit=True) as connection:
            yield lambda value: connection.execute("SELECT pg_notify('c', %s)", [json.dumps(value)])
    elif side == "Redis":
        import redis

        with redis.Redis.from_url(url) as client:
            yield lambda value: client.publish("c", json.dumps(value))
    else:
        with mqlite.open(url, synchronous="OFF" if side == "file" else "NORMAL") as mq:
            yield lambda value: mq.broadcast("c", value)


def values(side: str, url: str, on_ready: Callable[[], object]) -> Iterator[Any]:
    if side == "NOTIFY":
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("LISTEN c")
            on_ready()
            yield from (json.loads(each.payload) for each in connection.notifies())
    elif side == "Redis":
        import redis

        subscription = redis.Redis.from_url(url).pubsub()
        subscription.subscribe("c")
        messages = subscription.listen()
        next(messages)
        on_ready()
        yield from (json.loads(each["data"]) for each in messages)
    else:
        with mqlite.open(url) as mq:
            items = mq.follow("c")
            next(items)
            on_ready()
            yield from (each.value for each in items)


def follow(side: str, url: str, results: Any) -> None:
    """Reports the delays of each phase at its last value."""
    delays = []
    for expected, (number, sent_at, is_last) in enumerate(
        values(side, url, lambda: results.put([]))
    ):
        assert number == expected, f"{side}: got {number} instead of {expected}"
        delays.append(time.monotonic() - sent_at)
        if is_last:
            results.put(delays)
            delays = []


def measure(side: str, url: str, seconds: float) -> tuple[float, float, float]:
    """Returns the highest rate, and the median and 99th percentile of the delay at a low rate."""
    results, numbers = _processes.Queue(), count()

    def phase(duration_s: float, pause_s: float) -> tuple[float, list[float]]:
        began = time.monotonic()
        for sent in count(1):
            is_last = time.monotonic() - began >= duration_s
            send([next(numbers), time.monotonic(), is_last])
            if is_last:
                break
            if pause_s:
                time.sleep(max(began + sent * pause_s - time.monotonic(), 0))
        delays = [each for _ in followers for each in results.get(timeout=60)]
        return sent / (time.monotonic() - began), delays

    with ExitStack() as stack:
        send = stack.enter_context(sender(side, url))
        followers = [
            _processes.Process(target=follow, args=(side, url, results)) for _ in range(FOLLOWERS)
        ]
        for process in followers:
            process.start()
            stack.callback(process.kill)
        for _ in followers:
            results.get(timeout=60)
        phase(0.5, 1 / QUIET_RATE)  # The connections open and make their plans.
        _, delays = phase(seconds, 1 / QUIET_RATE)
        rate, _ = phase(seconds, 0)
    return rate, statistics.median(delays) * 1000, statistics.quantiles(delays, n=100)[-1] * 1000


def start_server(side: str, stack: ExitStack) -> str:
    if side != "Redis":
        return SIDES["file" if side == "file" else "PostgreSQL"].start(stack).url
    port = str(free_port())
    command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--save", ""]
    server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(server.kill)
    eventually(lambda: b"Ready to accept" in server.stdout.readline())
    return f"redis://127.0.0.1:{port}/0"


def compare(sides: list[str], rounds: int, seconds: float) -> None:
    figures = defaultdict(list)
    with ExitStack() as stack:
        urls = {side: start_server(side, stack) for side in sides}
        for number in range(rounds):
            for side in sides[:: -1 if number % 2 else 1]:
                figures[side].append(measure(side, urls[side], seconds))
    print("| | Values a second | Median delay, ms | 99th percentile, ms |\n|---|---|---|---|")
    for side, rows in figures.items():
        columns = map(median_and_range, zip(*rows, strict=True), (",.0f", ".1f", ".1f"))
        print(f"| {side} | {' | '.join(columns)} |")


def hold_idle_loops(url: str, loop_count: int, heartbeat: str | None, ready: Any) -> None:
    async def loop(mq: mqlite.AsyncMQ, number: int, begun: asyncio.Semaphore) -> None:
        async for item in mq.follow("all", f"user:{number}", heartbeat=heartbeat):
            if item.kind == "reset":
                begun.release()

    async def run() -> None:
        begun = asyncio.Semaphore(0)
        async with await mqlite.open_async(url) as mq, asyncio.TaskGroup() as tasks:
            for number in range(loop_count):
                tasks.create_task(loop(mq, number, begun))
                await begun.acquire()
            ready.set()

    asyncio.run(run())


def compare_idle_loops() -> None:
    """It reads the memory from /proc, so it needs Linux."""
    print("| Loops | Heartbeat | Statements a second | Memory, MB |\n|---|---|---|---|")
    with (
        Cluster(shared_preload_libraries="pg_stat_statements", fsync="off") as cluster,
        psycopg.connect(cluster.url, autocommit=True) as admin,
    ):
        admin.execute("CREATE EXTENSION pg_stat_statements")
        for heartbeat, loop_count in (None, 1), (None, 1000), ("15s", 1), ("15s", 1000):
            with mqlite.open(cluster.url) as mq:
                mq.maintain()  # Otherwise a periodic cleanup would fall into one of the runs.
            ready = _processes.Event()
            arguments = cluster.url, loop_count, heartbeat, ready
            (process := _processes.Process(target=hold_idle_loops, args=arguments)).start()
            try:
                assert ready.wait(60)
                time.sleep(3)
                admin.execute("SELECT pg_stat_statements_reset()")
                time.sleep(IDLE_S)
                [(calls,)] = admin.execute("SELECT sum(calls) - 1 FROM pg_stat_statements")
                status = Path(f"/proc/{process.pid}/status").read_text()
            finally:
                process.kill()
            megabytes = int(status.partition("VmRSS:")[2].split()[0]) * 1024 / 1e6
            print(f"| {loop_count:,} | {heartbeat} | {calls / IDLE_S:.1f} | {megabytes:.0f} |")


def main() -> None:
    sides = ["file", "PostgreSQL", "NOTIFY", "Redis"]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--only", nargs="+", choices=sides, default=sides, metavar="SIDE")
    parser.add_argument("--idle", action="store_true")
    options = parser.parse_args()
    if options.idle:
        compare_idle_loops()
    else:
        compare(options.only, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
