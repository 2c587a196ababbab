"""Measures one side at one distance."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

from bench.round_trips import marks
from support.distance import DistantServer, count_in_series

OPEN = "Open, and the first enqueue"
ENQUEUE = "Enqueue"
UNIQUE = "With `unique`"
IN_TRANSACTION = "In your transaction"
STEP = "A step"
SIGNAL = "A signal"
WAKE = "The same, until the job runs"
START = "A worker's start"


class Drain(NamedTuple):
    name: str
    count: int
    seconds: float = 0


QUICK = Drain("Draining: quick tasks", 1000)
SHORT = Drain("Tasks of 20 ms", 60, 0.02)
LIMITED = Drain("`limit=4`", 61)
GROUPED = Drain("One group, or a limit of 1", 25)
SUBSCRIBED = Drain("A subscriber that prefetches", 1000)


class Figure(NamedTuple):
    trips: float
    ms: float


class Run:
    """The client and the worker each have a relay. `near_url` bypasses both."""

    def __init__(self, url: str, delay_s: float, stack: ExitStack, *, trace: bool) -> None:
        self.figures: dict[str, Figure] = {}
        self._delay_s, self._trace = delay_s, trace
        parts = urlsplit(url)
        address = (parts.hostname, parts.port)
        if not parts.hostname:
            address = f"{parse_qs(parts.query)['host'][0]}/.s.PGSQL.5432"
        near, self.client, self.worker = (
            stack.enter_context(DistantServer(address, delay)) for delay in (0, delay_s, delay_s)
        )
        self.is_postgres = parts.scheme == "postgresql"
        template = f"{parts.scheme}://127.0.0.1:{{}}"
        if self.is_postgres:
            template = "postgresql://postgres@127.0.0.1:{}/postgres"
        elif parts.query:
            template += f"?{parts.query}"
        self.near_url, self.client_url, self.worker_url = (
            template.format(each.port) for each in (near, self.client, self.worker)
        )

    def record(
        self,
        name: str,
        relays: Sequence[DistantServer],
        windows: Sequence[tuple[float, float]],
        each: int = 1,
    ) -> None:
        """Records the medians over the windows of time, divided by `each`."""
        found = [[t for relay in relays for t in relay.between(*window)] for window in windows]
        trips = statistics.median_low(count_in_series(one, self._delay_s / 4) for one in found)
        seconds = statistics.median_low(ended - began for began, ended in windows)
        self.figures[name] = Figure(trips / each, 1000 * seconds / each)
        if self._trace:
            print(name)
            for trip in sorted(found[-1], key=lambda one: one.sent_at)[:100]:
                offset_ms = 1000 * (trip.sent_at - windows[-1][0])
                print(f"{offset_ms:10.0f} #{trip.connection} {trip.text[:900]}")

    def call(self, name: str, function: Callable[[int], object], times: int = 9) -> None:
        """Measures a call of the client, which gets the number of the repetition."""
        windows = []
        for number in range(times):
            time.sleep(0.03)
            began = time.monotonic()
            function(number)
            windows.append((began, time.monotonic()))
        self.record(name, [self.client], windows)

    @contextmanager
    def started_worker(self, *arguments: str) -> Iterator[None]:
        """Runs a Python module until the block ends. A task with the label `START` must be waiting."""
        environment = os.environ | {"BENCH_URL": self.worker_url, "PYTHONWARNINGS": "ignore"}
        command = [sys.executable, "-m", *arguments]
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
            try:
                [first] = marks.wait_for(START)
                self.record(START, [self.worker], [(self.worker.trips[0].sent_at, first)])
                yield
            finally:
                process.terminate()

    def drain(self, drain: Drain, enqueue_all: Callable[[Drain], object]) -> None:
        """Measures the time from one task's start to the next."""
        time.sleep(2.2)  # The worker forgets how quick the earlier tasks were.
        enqueue_all(drain)
        times = marks.wait_for(drain.name, drain.count)
        self.record(drain.name, [self.worker], [(times[0], times[-1])], drain.count - 1)

    def steps(self) -> None:
        """Measures a job that writes the label `STEP` before each of ten steps."""
        times = marks.wait_for(STEP, 10)
        self.record(STEP, [self.worker], [*pairwise(times)])

    def signals(self, start: Callable[[], str], send: Callable[[str], object]) -> None:
        """`start` enqueues a job that writes the label `SIGNAL`, waits, and then writes `WAKE`."""
        calls, wakes = [], []
        for number in 1, 2, 3:
            job_id = start()
            marks.wait_for(SIGNAL, number)
            time.sleep(0.3 + 15 * self._delay_s)
            began = time.monotonic()
            send(job_id)
            calls.append((began, time.monotonic()))
            wakes.append((began, marks.wait_for(WAKE, number)[-1]))
        self.record(SIGNAL, [self.client], calls)
        self.record(WAKE, [self.client, self.worker], wakes)
