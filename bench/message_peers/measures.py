"""The measurements, which are the same code for every side."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import random
import statistics
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack
from functools import cache
from importlib import import_module
from typing import NamedTuple

from bench.message_peers.clients import BATCH, Route, event
from bench.message_peers.ledger import WrongDelivery, verify
from bench.message_peers.servers import Server

LANES, SUBSCRIBERS, RATE, STALLED_S = 64, 10, 100, 10
CUSTOMERS = 1600
FIRST = 20


class Trial(NamedTuple):
    """Each public method is a measurement, and returns the figures of its rows."""

    server: Server
    client: object
    name: str
    count: int

    async def send(self, senders=1):
        route = await self._create()

        async def sender(first):
            for number in range(first, self.count, senders):
                await self.client.send(route, event(number))

        started = time.perf_counter()
        await asyncio.gather(*map(sender, range(senders)))
        took = time.perf_counter() - started
        await self._drain(route, self.client.batches, self.count, lanes=senders)
        return [self.count / took]

    async def senders(self):
        return await self.send(LANES)

    async def typed(self):
        if not hasattr(self.client, "typed"):
            return []
        await self._fill(route := await self._create(pushed=True))
        return [self.count / await self._drain(route, self.client.typed, self.count)]

    async def batches(self):
        sending = await self._fill(route := await self._create())
        draining = await self._drain(route, self.client.batches, self.count)
        return [self.count / sending, self.count / draining]

    async def fanout(self):
        """Sending counts too, because some sides copy a message then, and others on delivery."""
        took = await self._fill(route := await self._create(subscribers=SUBSCRIBERS))
        took += await self._drain(route, self.client.batches, self.count)
        return [SUBSCRIBERS * self.count / took]

    async def groups(self):
        """A group's next message is delivered only after the previous one is acknowledged."""
        await self._fill(route := await self._create(groups=LANES))
        busy, overlapping = set(), []

        def consume(route, queue, record):
            async def handle(message):
                if (group := message["number"] % LANES) in busy:
                    overlapping.append(message["number"])
                busy.add(group)
                await asyncio.sleep(0.001)
                busy.discard(group)
                record(message["number"])

            return self.client.singly(route, queue, handle)

        took = await self._drain(route, consume, self.count, lanes=LANES)
        if overlapping:
            raise WrongDelivery(f"reordered: message {overlapping[0]} ran next to its predecessor")
        return [self.count / took]

    async def events(self, publishers=16, size=1):
        """The system of examples/orders. Another process publishes while the subscribers consume."""
        if not hasattr(self.client, "create_system"):
            return []
        await self.client.create_system(route := Route(self.name, 3, CUSTOMERS))
        began = asyncio.wrap_future(
            _other_process().submit(_publish, self.server, route, self.count, publishers, size)
        )
        now = time.monotonic()
        took = await self._drain(
            route, self.client.subscriber, self.count, lanes=CUSTOMERS, sender=began
        )
        return [self.count / (now + took - await began)]

    async def event_batches(self):
        return await self.events(4, BATCH)

    async def latency(self):
        count = self.count
        delays = await self._delays(await self._create(pushed=True), count, with_burst=True)
        cuts = [
            statistics.quantiles(part, n=100, method="inclusive")
            for part in (delays[:count], delays[-count:])
        ]
        return [each[percent - 1] for each in cuts for percent in (50, 99)]

    async def first(self):
        """The sender and the worker have just connected. `--scale` would turn this into `latency`."""
        async with AsyncExitStack() as stack:
            new = self._replace(client=await _connect(self.server, stack))
            delays = await new._delays(await new._create(pushed=True), FIRST, with_burst=False)
        return [statistics.median(delays)]

    async def _delays(self, route, count, *, with_burst):
        """The ms from before each send in another process to the handler."""
        delays = []

        async def consume(route, queue, record):
            async def handle(message):
                delays.append((time.monotonic_ns() - message["sent_ns"]) / 1e6)
                record(message["number"])

            await self.client.singly(route, queue, handle)

        sender = asyncio.wrap_future(
            _other_process().submit(_send_paced, self.server, route, count, with_burst)
        )
        await self._drain(route, consume, 5 * count if with_burst else count, sender=sender)
        return delays

    async def _create(self, **shape):
        await self.client.create(route := Route(self.name, **shape))
        return route

    async def _fill(self, route):
        started = time.perf_counter()
        for first in range(0, self.count, BATCH):
            numbers = range(first, min(first + BATCH, self.count))
            await self.client.send_batch(route, [event(number) for number in numbers])
        return time.perf_counter() - started

    async def _drain(self, route, consume, count, lanes=1, sender=None):
        """The seconds until the server has the acknowledgements of all subscribers."""
        if self.server.url.startswith("postgresql:") and not sender:
            import psycopg

            with psycopg.connect(self.server.url, autocommit=True) as connection:
                connection.execute("VACUUM ANALYZE")  # as autovacuum would within a minute
        received = {queue: [] for queue in route.queues}
        expected = count * len(received)
        started = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            consumers = [
                group.create_task(consume(route, queue, numbers.append))
                for queue, numbers in received.items()
            ]
            if sender:
                await sender
            seen, deadline = -1, 0.0
            while True:
                await asyncio.sleep(0.002)
                took = time.perf_counter() - started  # The last check below is not timed.
                if (total := sum(map(len, received.values()))) > seen:
                    seen, deadline = total, took + STALLED_S
                if took > deadline or seen > expected:
                    break
                if seen == expected and not await self.client.unacknowledged(route):
                    break
            await asyncio.sleep(0.05)  # A repeated message could still be on its way.
            for consumer in consumers:
                consumer.cancel()
        for numbers in received.values():
            verify(numbers, count, lanes)
        if left := await self.client.unacknowledged(route):
            raise WrongDelivery(f"not acknowledged: {left} of {expected}")
        return took


@cache
def _other_process() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


def _publish(server: Server, route: Route, count: int, publishers: int, size: int) -> float:
    """Each customer has one publisher, which defines its order. Returns when they began."""

    async def publish(client, numbers):
        for first in range(0, len(numbers), size):
            await client.publish(route, [*map(event, numbers[first : first + size])])

    async def publish_all(client):
        await client.unacknowledged(route)
        began = time.monotonic()
        await asyncio.gather(
            *(publish(client, range(n, count, publishers)) for n in range(publishers))
        )
        return began

    return _with_client(server, publish_all)


def _send_paced(server: Server, route: Route, count: int, with_burst: bool) -> None:
    """Sends `count` messages at random times. `with_burst` adds three times as many at full speed,
    and then `count` more at random times."""

    async def paced(client, first):
        gaps, due = random.Random(first), time.monotonic()
        for number in range(first, first + count):
            due += gaps.expovariate(RATE)
            await asyncio.sleep(due - time.monotonic())
            await client.send(route, event(number))

    async def send(client):
        await client.unacknowledged(route)  # Some clients connect on their first call.
        await asyncio.sleep(0.1)
        await paced(client, 0)
        if not with_burst:
            return
        for number in range(count, 4 * count):
            await client.send(route, event(number))
        async with asyncio.timeout(STALLED_S):
            while await client.unacknowledged(route):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await paced(client, 4 * count)

    _with_client(server, send)


async def _connect(server: Server, stack: AsyncExitStack):
    client = import_module(f"bench.message_peers.clients.{server.client}").Client()
    await client.connect(server.url, stack)
    return client


def _with_client(server: Server, work: Callable[[object], Awaitable]):
    import uvloop

    async def main():
        async with AsyncExitStack() as stack:
            return await work(await _connect(server, stack))

    return uvloop.run(main())


def run(kind: str, server: Server, scale: float, suffix: str = "") -> list[float]:
    """The figures of a measurement. A run with a tenth of the messages warms the side up first.
    A `suffix` gives the queues new names."""

    async def twice(client):
        for name, share in ((f"warm{kind}", 0.1), (kind, 1)):
            gc.collect()
            gc.freeze()  # No side should pay for scanning the libraries of the others.
            count = max(int(MEASURES[kind].count * scale * share), 2)
            figures = await getattr(Trial(server, client, name + suffix, count), kind)()
        return figures

    return _with_client(server, twice)


class Measure(NamedTuple):
    count: int
    rows: list[str]


MEASURES = {
    "events": Measure(2000, ["the event system, 16 publishers of single events"]),
    "event_batches": Measure(4000, [f"the event system, 4 publishers of batches of {BATCH}"]),
    "send": Measure(1500, ["one sender"]),
    "senders": Measure(6400, [f"{LANES} senders"]),
    "typed": Measure(4000, ["a pydantic handler; FastStream on the others"]),
    "batches": Measure(10_000, [f"{verb} in batches of {BATCH}" for verb in ("sending", "consuming")]),
    "fanout": Measure(1000, [f"deliveries to {SUBSCRIBERS} subscribers, with the sending"]),
    "groups": Measure(2560, [f"{LANES} ordered groups, 1 ms for each message"]),
    "latency": Measure(250, [
        f"latency in ms at {RATE} a second{when}, {figure}"
        for when in ("", " after a burst") for figure in ("median", "99th percentile")
    ]),
    "first": Measure(FIRST, [f"latency in ms of a new worker's first {FIRST} messages, median"]),
}  # fmt: skip
