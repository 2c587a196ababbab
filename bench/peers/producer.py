"""A producer for one queue: `python -m bench.peers.producer MODULE`.

It reads one command a line, the name of a function below and its arguments, and prints its result.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import os
import sys
import time

RATE = 100

app = importlib.import_module(f"bench.peers.apps.{sys.argv[1]}")


async def call(function, *arguments):
    result = function(*arguments)
    return await result if inspect.isawaitable(result) else result


async def singly(seconds, function="send"):
    """Calls a second, one after the other."""
    send, count, started = getattr(app, function), 0, time.perf_counter()
    is_async = inspect.iscoroutinefunction(send)
    while (took := time.perf_counter() - started) < float(seconds):
        await send(0) if is_async else send(0)
        count += 1
    return count / took


async def bulk(count):
    started = time.perf_counter()
    await call(app.send_many, int(count))
    return int(count) / (time.perf_counter() - started)


async def paced(seconds):
    started, count = time.monotonic(), int(float(seconds) * RATE)
    for number in range(count):
        await asyncio.sleep(started + number / RATE - time.monotonic())
        await call(app.send, time.monotonic_ns())
    return count


async def unfinished():
    return await call(app.unfinished)


async def main():
    await call(app.prepare)
    print(0, flush=True)
    for line in sys.stdin:
        name, *arguments = line.split()
        print(await globals()[name](*arguments), flush=True)
    os._exit(0)  # some libraries would wait for their background tasks


asyncio.run(main())
