"""Counts the tasks that ran, and their latencies, in one mapped file for each worker process."""

from __future__ import annotations

import mmap
import os
import threading
import time
from pathlib import Path

_SLOTS = 4096
"""64-bit numbers in a file: the count of tasks, the count of latencies, then the latencies in ns."""
GATE = "go"
"""The first task of each process waits for this file, so that a drain is timed without start-up."""

_lock = threading.Lock()
_files: dict[int, memoryview] = {}


def record(stamp: int) -> int:
    """The body of every task. `stamp` is the monotonic time in ns before it was enqueued, or 0."""
    now = time.monotonic_ns()
    with _lock:
        numbers = _files.get(os.getpid()) or _open()
        numbers[0] += 1
        if stamp and numbers[1] < _SLOTS - 2:
            numbers[2 + numbers[1]] = now - stamp
            numbers[1] += 1
    return 42


def _open() -> memoryview:
    folder = Path(os.environ["BENCH_PROBE"])
    with (folder / f"{os.getpid()}.new").open("w+b") as file:
        file.truncate(8 * _SLOTS)
        numbers = _files[os.getpid()] = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    Path(file.name).rename(folder / f"{os.getpid()}.probe")
    while not (folder / GATE).exists():
        time.sleep(0.001)
    return numbers


def _read(folder: Path) -> list[memoryview]:
    return [memoryview(path.read_bytes()).cast("q") for path in folder.glob("*.probe")]


def counts(folder: Path) -> list[int]:
    """The tasks done by each process that has received one."""
    return [numbers[0] for numbers in _read(folder)]


def latencies_ms(folder: Path) -> list[float]:
    return sorted(ns / 1e6 for numbers in _read(folder) for ns in numbers[2 : 2 + numbers[1]])
