"""One process's cache of prices. All of its methods run on the event loop, so it needs no lock."""

import asyncio
import logging
from time import monotonic

import mqlite
from prices.database import Price, load

MAX_SILENCE_S = 5


def checked(item: mqlite.Broadcast) -> mqlite.Broadcast:
    """Turns a value of another shape into a reset, because any price may have changed."""
    id = item.value.get("id") if isinstance(item.value, dict) else None
    if item.kind != "value" or (type(id) is int and 0 <= id < 2**53):
        return item
    logging.getLogger(__name__).warning("not a price's id: %.100r", item.value)
    return mqlite.Broadcast(kind="reset", position=item.position)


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
        item = checked(item)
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
