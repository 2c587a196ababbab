"""Receivers with a handler that does nothing, beside a loop written by hand that receives and completes
100 messages at a time. A sync handler runs on a sync handle, and an async one on an async handle.

python -m bench.receiver
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import mqlite
from bench.broker_process import broker
from bench.harness import Result, print_table, queue_on_disk

BODY = b"x" * 256
BATCH = 100
ROUNDS = 7

Drain = Callable[[Any, int, int], float | None]
"""It may return its own duration in seconds, to leave out its set-up."""


def by_hand(mq: Any, messages: int, _: int) -> None:
    """Receive in batches, complete in batches."""
    while messages > 0:
        received = mq.receive("q", max_messages=BATCH)
        mq.complete_batch("q", received)
        messages -= len(received)


def by_receiver(mq: Any, messages: int, concurrency: int) -> None:
    receiver = mq.receiver("q", concurrency=concurrency)

    def handle(message: mqlite.Delivery) -> None:
        nonlocal messages
        messages -= 1
        if messages <= 0:
            receiver.stop()

    receiver.run(handle)


def by_async_receiver(
    open_handle: Callable[[], Awaitable[Any]], _: Any, messages: int, concurrency: int
) -> float:
    async def drain() -> float:
        async def handle(message: mqlite.AsyncDelivery) -> None:
            nonlocal messages
            messages -= 1
            if messages <= 0:
                receiver.stop()

        async with await open_handle() as mq:
            started = time.perf_counter()
            receiver = mq.receiver("q", concurrency=concurrency)
            await receiver.run(handle)
            return time.perf_counter() - started

    return asyncio.run(drain())


def in_batches(mq: Any, messages: int, batch: int) -> None:
    receiver = mq.receiver("q", batch=batch)

    def handle(received: list[mqlite.Delivery]) -> None:
        nonlocal messages
        messages -= len(received)
        if messages <= 0:
            receiver.stop()

    receiver.run(handle)


def rate(mq: Any, drain: Drain, messages: int, width: int) -> float:
    for _ in range(messages // 250):
        mq.send_batch("q", [BODY] * 250)
    started = time.perf_counter()
    took = drain(mq, messages, width) or time.perf_counter() - started
    assert mq.stats("q").total == 0
    return messages / took


def compare(name: str, mq: Any, drain: Drain, messages: int, width: int, least: int) -> Result:
    pairs = [
        (rate(mq, by_hand, messages, width), rate(mq, drain, messages, width))
        for _ in range(ROUNDS)
    ]
    hand = statistics.median(pair[0] for pair in pairs)
    ours = statistics.median(pair[1] for pair in pairs)
    value = f"{ours:,.0f}/s ({ours / hand:.2f} of {hand:,.0f}/s by hand)"
    return Result(name, value, f"at least {least:,}/s" if least else "reported", ours >= least)


def measure(scale: float = 1.0) -> list[Result]:
    messages = max(int(10 * scale), 1) * 500
    results = []
    with (
        queue_on_disk() as (mq, path),
        broker(MQLITE_SYNC="OFF") as (url, _),
        mqlite.connect(url) as client,
    ):
        client.create_queue("q")
        for where, handle, open_async, one, several in (
            (
                "in the program",
                mq,
                partial(mqlite.open_async, str(path), synchronous="OFF"),
                10_000,
                20_000,
            ),
            ("over HTTP", client, partial(mqlite.connect_async, url), 5_000, 15_000),
        ):
            for name, drain, width, least in (
                ("sync handler", by_receiver, 1, one),
                ("sync handler, concurrency 16", by_receiver, 16, several),
                ("sync handler, batches of 100", in_batches, BATCH, 0),
                ("async handler", partial(by_async_receiver, open_async), 1, 0),
                ("async handler, concurrency 16", partial(by_async_receiver, open_async), 16, 0),
            ):
                results.append(compare(f"{where}, {name}", handle, drain, messages, width, least))
    return results


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    print_table(measure())
