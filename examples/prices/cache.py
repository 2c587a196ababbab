"""One process's cache of prices. All of its methods run on the event loop, so it needs no lock."""

import asyncio
from time import monotonic

import mqlite
from prices.database import Price, load

MAX_SILENCE_S = 5


class Cache:
    def __init__(self) -> None:
        self.prices: dict[int, Price] = {}
        self.invalidations = 0
        self.trusted_until = float("-inf")  # Before the first reset, changes would be missed.

    def is_trusted(self) -> bool:
        return monotonic() < self.trusted_until

    async def follow(self, mq: mqlite.AsyncMQ) -> None:
        async for item in mq.follow("prices", heartbeat="1s"):
            self.apply(item)

    def apply(self, item: mqlite.Broadcast) -> None:
        # After an outage, more changes may be waiting behind this item.
        if item.kind == "reset" or not self.is_trusted():
            self.prices.clear()
            self.invalidations += 1
        elif item.kind == "value":
            self.prices.pop(item.value["id"], None)
            self.invalidations += 1
        self.trusted_until = monotonic() + MAX_SILENCE_S

    async def get(self, id: int) -> tuple[Price | None, bool]:
        """Returns the price, and whether it came from the cache."""
        if self.is_trusted() and id in self.prices:
            return self.prices[id], True
        before = self.invalidations
        price = await asyncio.to_thread(load, id)
        if price and self.invalidations == before:  # Otherwise it may already be stale.
            self.prices[id] = price
        return price, False
