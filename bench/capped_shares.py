"""The processor time of a job under a quota and caps, compared with one under plain shares.

    python -m bench.capped_shares

Each side has 1,000 shares with waiting jobs, of which 950 run one job that never ends.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Iterator
from itertools import product
from typing import Any

import mqlite

SHARES, CAPPED, JOBS, ROUNDS = 1000, 950, 50, 5
PLAIN: dict[str, Any] = {"concurrency": CAPPED + 1, "rate": 10_000}
WEIGHTED: dict[str, Any] = {"quota": 10**9, "cost": 100, "share_concurrency": 1}
BOUNDS: dict[str, Any] = {"950 at their cap": {}, "all at their cap": {"concurrency": 0}}


def measure(numbers: dict[str, Any]) -> Iterator[float]:
    """Yields each round's milliseconds to enqueue, claim and complete a job."""

    def job(share: int) -> mqlite.OutJob:
        return mqlite.job("q", limit=mqlite.limit("k", share=str(share), **numbers))

    with (
        tempfile.TemporaryDirectory() as folder,
        mqlite.open(f"{folder}/mq.db", clock=mqlite.ManualClock(), synchronous="OFF") as mq,
    ):
        mq.create_queue("q")
        mq.enqueue_batch(map(job, range(CAPPED)))
        while mq.receive("q", max_messages=100):
            pass
        for _ in range(2):
            mq.enqueue_batch(map(job, range(SHARES)))
        for _ in range(ROUNDS):
            start = time.process_time()
            for number in range(JOBS):
                mq.enqueue_batch([job(CAPPED + number % (SHARES - CAPPED))])
                mq.receive("q")[0].complete()
            yield 1000 * (time.process_time() - start) / JOBS


def main() -> None:
    for count, bound in product(("attempts", "starts"), BOUNDS):
        numbers = PLAIN | {"count": count}
        rounds = zip(measure(numbers), measure(numbers | WEIGHTED | BOUNDS[bound]), strict=True)
        plain, capped = map(statistics.median, zip(*rounds, strict=True))
        print(f"{count}, {bound}: {plain:.1f} ms plain, {capped:.1f} capped, {capped / plain:.2f}x")


if __name__ == "__main__":
    main()
