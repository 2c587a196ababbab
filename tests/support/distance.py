"""A relay that makes a server distant, and records the round trips to it."""

import asyncio
import re
import threading
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic


@dataclass
class Trip:
    sent_at: float
    connection: int
    text: str = ""
    answered_at: float = float("inf")


class DistantServer:
    """Listens on `port`, and adds `delay_s` to each round trip. `address` is a host and a port, or
    the path of a socket. A connection's handshake counts too."""

    def __init__(self, address, delay_s=0.0):
        self.trips = []
        self.delay_s = delay_s
        self._address, self._connection_count = address, 0
        self._started = threading.Event()
        self._thread = threading.Thread(target=asyncio.run, args=(self._run(),), daemon=True)
        self._thread.start()
        self._started.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._loop.call_soon_threadsafe(self._stopped.set)
        self._thread.join()

    def between(self, began, ended):
        return [each for each in self.trips if began <= each.sent_at <= each.answered_at <= ended]

    def count(self, call, *args, **kwargs):
        """Returns the number of round trips that begin during the call."""
        before = len(self.trips)
        call(*args, **kwargs)
        return len(self.trips) - before

    async def _run(self):
        self._loop, self._stopped = asyncio.get_running_loop(), asyncio.Event()
        listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = listener.sockets[0].getsockname()[1]
        self._started.set()
        await self._stopped.wait()
        listener.close()

    async def _serve(self, reader, writer):
        self._connection_count += 1
        trip = Trip(monotonic(), self._connection_count, "(connect)", monotonic() + self.delay_s)
        self.trips.append(trip)
        prepared = {}

        def on_request(data):
            nonlocal trip
            if data in (b"X\0\0\0\4", b"H\0\0\0\4"):  # PostgreSQL's Terminate and Flush
                return
            if trip.answered_at < float("inf"):
                self.trips.append(trip := Trip(monotonic(), trip.connection))
            trip.text += _describe(data, prepared)

        def on_response(_):
            trip.answered_at = min(trip.answered_at, monotonic() + self.delay_s / 2)

        writers = [writer]
        with suppress(OSError, asyncio.CancelledError):
            await asyncio.sleep(self.delay_s)
            if isinstance(self._address, str):
                far_reader, far_writer = await asyncio.open_unix_connection(self._address)
            else:
                far_reader, far_writer = await asyncio.open_connection(*self._address)
            writers.append(far_writer)
            await asyncio.gather(
                self._copy(reader, far_writer, on_request),
                self._copy(far_reader, writer, on_response),
            )
        for each in writers:
            each.close()

    async def _copy(self, reader, writer, on_data):
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                on_data(data)
                self._loop.call_later(self.delay_s / 2, _write, writer, data)
        await asyncio.sleep(self.delay_s / 2 + 0.001)
        writer.close()


def _write(writer, data):
    if not writer.is_closing():
        writer.write(data)


def _describe(data, prepared):
    """Returns the path of an HTTP request, or the starts of PostgreSQL's statements."""
    if match := re.match(rb"(?:POST|GET) (\S+)", data):
        return match[1].decode()
    texts = []
    while len(data) > 5 and data[:1].isalpha():
        end = max(1 + int.from_bytes(data[1:5], "big"), 5)
        kind, fields, data = data[:1], data[5:end].split(b"\0", 2), data[end:]
        if kind == b"P" and len(fields) > 1:
            prepared[fields[0]] = fields[1]
        elif kind in (b"Q", b"B") and len(fields) > 1:
            sql = fields[0] if kind == b"Q" else prepared.get(fields[1], b"")
            words = re.sub(r'/\*.*?\*/|"\w+"\.', "", sql[:300].decode(errors="replace")).split()
            texts.append(" ".join(words)[:70] + " | ")
    return "".join(texts)


def count_in_series(trips, tolerance_s):
    """Returns the longest run of round trips that do not overlap, which a caller must wait for."""
    count = free_at = 0
    for trip in sorted(trips, key=lambda each: each.answered_at):
        if trip.sent_at >= free_at - tolerance_s:
            count, free_at = count + 1, trip.answered_at
    return count
