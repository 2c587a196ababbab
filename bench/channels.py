"""The channel layer on PostgreSQL, next to channels_redis's core layer on Redis.

    python -m bench.channels [--rounds 5] [--scale 1] [--only SIDE ...]

It needs `redis-server` on PATH, the extras broker, channels and postgres, and the packages
channels-redis, pytest and websockets. Both servers have their default durability, and use TCP.

Each side has two uvicorn processes, which share a group's WebSockets. One of them also sends to the
group, at a steady rate. Processor time is that of both processes and of the server, but not of the
clients. A send's delay lasts until the last socket has it.

In the restart, the server is down for two seconds. The sender retries each send until it succeeds,
and a socket reconnects as soon as it is closed.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import AsyncExitStack, ExitStack, suppress
from itertools import cycle
from pathlib import Path
from socket import socket

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import WebSocketException

from bench import usage
from bench.harness import Result, median_and_range, print_table
from mqlite.runtime.open_files import raise_soft_limit
from support.cluster import Cluster
from support.external import free_port
from support.patience import PATIENCE_S, eventually

SITE = """
import django
from django.conf import settings

settings.configure(CHANNEL_LAYERS=dict(default={layer}), DATABASES={databases})
django.setup()
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.layers import get_channel_layer
from channels.routing import URLRouter
from django.urls import path

class Listener(AsyncWebsocketConsumer):
    groups = ["room"]

    async def show(self, event):
        await self.send(event["text"])

class Sender(AsyncWebsocketConsumer):
    channel_layer_alias = None  # It has no channel, so it outlasts the restart on both sides.

    async def receive(self, text_data):
        try:
            await get_channel_layer().group_send("room", dict(type="show", text=text_data))
        except Exception:
            await self.send("failed")
        else:
            await self.send("sent")

app = URLRouter([path("listen", Listener.as_asgi()), path("send", Sender.as_asgi())])
"""
LOADS = {1000: (12, 3, 1.2), 2: (200, 50, 2.0)}
"""By the number of sockets: the sends of a round, the sends a second, and the highest ratio."""
RESTART_SENDS = 200
DOWN_S = 2


def is_listening(port: int) -> bool:
    with socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Redis:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._port, self._folder = free_port(), folder
        # redis-py 8 would otherwise time out while the layer waits for a message.
        host = {"address": f"redis://127.0.0.1:{self._port}", "socket_timeout": None}
        layer = {"BACKEND": "channels_redis.core.RedisChannelLayer", "CONFIG": {"hosts": [host]}}
        self.site = SITE.format(layer=layer, databases={})
        self.start()
        stack.callback(self.stop)

    def start(self) -> None:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(self._port)]
        self._process = subprocess.Popen(command, cwd=self._folder, stdout=subprocess.DEVNULL)
        self.pid = self._process.pid
        eventually(lambda: is_listening(self._port))

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()


class Postgres(Cluster):
    def __init__(self, stack: ExitStack, _folder: Path) -> None:
        port = free_port()
        super().__init__(listen_addresses="127.0.0.1", port=port)
        stack.enter_context(self)
        database = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port}
        self.site = SITE.format(
            layer={"BACKEND": "mqlite.integrations.channels.MqliteChannelLayer"},
            databases={"default": database | {"NAME": "postgres", "USER": "postgres"}},
        )


SERVERS = {"mqlite": Postgres, "channels_redis": Redis}


class Site:
    def __init__(self, side: str, stack: ExitStack) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.server = SERVERS[side](stack, folder)
        (folder / "web.py").write_text(self.server.site)
        self.ports, self.web_pids = [free_port(), free_port()], []
        for port in self.ports:
            command = [sys.executable, "-m", "uvicorn", "web:app", "--port", str(port)]
            # The restart would fill the terminal with the tracebacks of consumers.
            process = subprocess.Popen([*command, "--log-level", "critical"], cwd=folder)
            stack.callback(stack.enter_context(process).kill)
            self.web_pids.append(process.pid)
        eventually(lambda: all(map(is_listening, self.ports)))

    def dial(self, port: int, path: str) -> connect:
        url = f"ws://127.0.0.1:{port}/{path}"
        return connect(url, proxy=None, compression=None, open_timeout=PATIENCE_S)


async def send(sender: ClientConnection, number: int) -> bool:
    await sender.send(f"{number:0100}")
    return await sender.recv() == "sent"


async def measure_load(site: Site, socket_count: int, sends: int, rate: float) -> dict[str, float]:
    async with AsyncExitStack() as stack:
        sender = await stack.enter_async_context(site.dial(site.ports[0], "send"))
        sockets = [
            await stack.enter_async_context(site.dial(port, "listen"))
            for port, _ in zip(cycle(site.ports), range(socket_count), strict=False)
        ]

        async def deliver(number: int) -> float:
            started = time.perf_counter()
            async with asyncio.timeout(PATIENCE_S):
                await sender.send(f"{number:0100}")
                received = {int(await each.recv()) for each in sockets}
                delay = time.perf_counter() - started
                if (received, await sender.recv()) != ({number}, "sent"):
                    raise RuntimeError(f"send {number} arrived as {received}")
            return delay

        await deliver(0)
        pids, delays = [*site.web_pids, site.server.pid], []
        cpu = usage.cpu_seconds(pids)
        for number in range(1, sends + 1):
            delays.append(await deliver(number))
            await asyncio.sleep(1 / rate - delays[-1])
        return {
            "processor time for a send, ms": (usage.cpu_seconds(pids) - cpu) / sends * 1000,
            "median delay, ms": statistics.median(delays) * 1000,
            "longest delay, ms": max(delays) * 1000,
            "memory of both web processes, MiB": usage.memory_mib(site.web_pids),
            "memory of the server, MiB": usage.memory_mib([site.server.pid]),
        }


async def measure_restart(site: Site) -> dict[str, float]:
    received: dict[int, set[int]] = {port: set() for port in site.ports}
    connections: list[int] = []

    async def listen(port: int) -> None:
        while True:
            with suppress(WebSocketException, OSError):
                async with site.dial(port, "listen") as listener:
                    connections.append(port)
                    async for text in listener:
                        received[port].add(int(text))
            await asyncio.sleep(0.1)

    def restart() -> None:
        site.server.stop()
        time.sleep(DOWN_S)
        site.server.start()

    async with asyncio.TaskGroup() as group, site.dial(site.ports[0], "send") as sender:
        listeners = [group.create_task(listen(port)) for port in site.ports]
        await asyncio.to_thread(eventually, lambda: len(connections) == len(listeners))
        for number in range(RESTART_SENDS):
            if number == RESTART_SENDS // 4:
                group.create_task(asyncio.to_thread(restart))
            while not await send(sender, number):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await asyncio.sleep(0.02)
        await asyncio.sleep(3)  # A process may still be catching up.
        for listener in listeners:
            listener.cancel()
    return {
        f"sends of {RESTART_SENDS} that reach both": len(set.intersection(*received.values())),
        "sockets that were closed": len(connections) - len(listeners),
    }


def compare(sides: list[str], rounds: int, scale: float) -> None:
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def record(side: str, title: str, measured: dict[str, float]) -> None:
        for name, value in measured.items():
            figures[f"{title}: {name}"][side].append(value)

    with ExitStack() as stack:
        sites = {side: Site(side, stack) for side in sides}
        turns = [side for number in range(rounds) for side in sides[:: -1 if number % 2 else 1]]
        # A process keeps the memory that it has once used, so the small group goes first.
        for count, (sends, rate, _) in sorted(LOADS.items()):
            for side in turns:
                load = measure_load(sites[side], count, max(int(sends * scale), 1), rate)
                record(side, f"{count:,} sockets", asyncio.run(load))
        for side in sides:
            record(side, "a restart, 2 sockets", asyncio.run(measure_restart(sites[side])))

    print(f"| | {' | '.join(sides)} |\n|---|{'---|' * len(sides)}")
    for name, by_side in figures.items():
        cells = (
            median_and_range(values, ",.1f") if len(values) > 1 else f"{round(values[0], 1):,}"
            for values in map(by_side.get, sides)
        )
        print(f"| {name} | {' | '.join(cells)} |")
    if len(sides) == len(SERVERS):
        results = []
        for count, (_, _, most) in LOADS.items():
            by_side = figures[f"{count:,} sockets: processor time for a send, ms"]
            ours, theirs = (statistics.median(by_side[side]) for side in SERVERS)
            name, ratio = f"processor time, {count:,} sockets", ours / theirs
            results.append(Result(name, f"{ratio:.2f}", f"at most {most}", ratio <= most))
        print()
        print_table(results)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the sends of a round")
    parser.add_argument("--only", nargs="+", choices=SERVERS, default=[*SERVERS], metavar="SIDE")
    options = parser.parse_args()
    raise_soft_limit()
    compare(options.only, options.rounds, options.scale)


if __name__ == "__main__":
    main()
