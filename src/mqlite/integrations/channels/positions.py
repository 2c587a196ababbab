"""Reads the position of the newest broadcast, which separates earlier sends from later ones."""

from __future__ import annotations

import asyncio
from typing import Final

import mqlite
from mqlite.integrations.channels.outages import is_outage

_START_TIMEOUT_S: Final = 30
_READ_TIMEOUT_S: Final = 1


class PositionReader:
    def __init__(self, mq: mqlite.AsyncMQ, namespace: str) -> None:
        self._mq = mq
        self._namespace = namespace
        self._next_reads: dict[asyncio.AbstractEventLoop, asyncio.Task[str | None]] = {}
        """For each event loop, the read that has not begun yet."""

    async def wait_for_newest(self) -> str:
        """Raises Unavailable after a long outage."""
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                return await self._read()
        except TimeoutError:
            raise mqlite.Unavailable(
                f"the channel layer's location has not responded for {_START_TIMEOUT_S} s",
                reason="unreachable",
            ) from None

    async def try_newest(self) -> str | None:
        """Returns None after a second of outage, so that sockets can still connect.

        Concurrent calls share a read. Otherwise a crowd of sockets that reconnect would queue for
        the database for so long that it would look like an outage.
        """
        loop = asyncio.get_running_loop()
        read = self._next_reads.get(loop)
        if read is None or read.done():
            read = self._next_reads[loop] = loop.create_task(self._read_for_all(loop))
        return await asyncio.shield(read)

    async def _read_for_all(self, loop: asyncio.AbstractEventLoop) -> str | None:
        try:
            await asyncio.sleep(0)  # The other tasks that are ready may join this read.
        finally:
            # A later caller must not get a position from before its call.
            del self._next_reads[loop]
        try:
            async with asyncio.timeout(_READ_TIMEOUT_S):
                return await self._read()
        except (TimeoutError, mqlite.MqliteError) as error:
            if isinstance(error, TimeoutError) or is_outage(error):
                return None
            raise

    async def _read(self) -> str:
        return (await anext(self._mq.follow(self._namespace))).position
