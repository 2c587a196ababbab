"""The processor time and memory of processes with their descendants."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from contextlib import suppress

import psutil


def family(pids: Iterable[int]) -> set[psutil.Process]:
    found: set[psutil.Process] = set()
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            found |= {process, *process.children(recursive=True)}
    return found


def cpu_seconds(pids: Iterable[int]) -> float:
    """Including that of children that have ended."""
    total = 0.0
    for process in family(pids):
        with suppress(psutil.NoSuchProcess, OSError):
            times = process.cpu_times()
            own = times.user + times.system
            if sys.platform == "linux":  # clock_getcpuclockid: nanoseconds instead of 10 ms ticks
                own = time.clock_gettime(~process.pid << 3 | 2)
            total += own + times.children_user + times.children_system
    return total


def memory_mib(pids: Iterable[int]) -> float:
    """Shared pages count once where the system tells the proportional set size."""
    total = 0
    for process in family(pids):
        with suppress(psutil.Error):
            memory = process.memory_full_info()
            total += getattr(memory, "pss", memory.rss)
    return total / 2**20


def kill(pids: Iterable[int]) -> None:
    members = family(pids)
    for process in members:
        with suppress(psutil.NoSuchProcess):
            process.kill()
