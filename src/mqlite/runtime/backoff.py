"""Computes the pause before a retry."""

from __future__ import annotations

from typing import Final

from mqlite.runtime.lazy_imports import random

HALF_TO_FULL: Final = (0.5, 1.0)
"""The jitter that keeps the clients of a restarting server from all retrying together."""


def backoff(
    failures: int, first: float, longest: float, jitter: tuple[float, float] | None = None
) -> float:
    """Returns the pause after `failures` consecutive failures, in the unit of `first`. It doubles
    with each failure up to `longest`. `jitter` is the range of a random factor."""
    pause: float = min(first * 2 ** min(failures - 1, 60), longest)
    if jitter is None:
        return pause
    # The application's seed must not affect this, and forked processes must not share a sequence.
    return random.SystemRandom().uniform(pause * jitter[0], min(pause * jitter[1], longest))
