"""Tasks write the time to a file, from which the benchmark learns when they have run."""

from __future__ import annotations

import os
import time
from pathlib import Path

_TIMEOUT_S = 120


def mark(label: str, seconds: float = 0) -> int:
    """The task of every side. It notes its start, and then sleeps."""
    if label:
        with Path(os.environ["BENCH_MARKS"]).open("a") as file:
            file.write(f"{label}\t{time.monotonic()}\n")
    if seconds:
        time.sleep(seconds)
    return 1


def wait_for(label: str, count: int = 1) -> list[float]:
    """Waits until tasks have written `label` `count` times, and returns when they did."""
    path, deadline = Path(os.environ["BENCH_MARKS"]), time.monotonic() + _TIMEOUT_S
    path.touch()
    while time.monotonic() < deadline:
        lines = (line.split("\t") for line in path.read_text().split("\n")[:-1])
        if len(times := sorted(float(at) for name, at in lines if name == label)) >= count:
            return times
        time.sleep(0.1)
    raise TimeoutError(f"{len(times)} of {count} marks for {label}")
