"""Single-message Send over HTTP against a bare application on uvicorn.

    python bench/http_send.py [--token both] [--rounds 5] [--seconds 3] [--connections 64]
                              [--db PATH]

Both run in processes of their own, and are loaded in turns, by wrk where it is installed,
else by a small generator here. The broker authenticates, logs every request and commits
each message to a file (without flushes); the bare application decodes the same request and
answers. The broker is asked with a configured token, and with an access key, which it looks up
in the database for every request. Prints the medians, the ratios to the bare application and the
99th percentiles. Read the ratios, not the rates: they belong to the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec
import psutil

import mqlite
from mqlite.broker.requestlog import LineFormatter
from mqlite.requests.sending import Send
from mqlite.wire import responses
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE

TOKEN = "mqk_" + "0" * 64
PATH = RPC_BY_REQUEST_TYPE[Send].path
BODY = msgspec.json.encode(
    {"queue": "bench", "messages": [{"body": b"x" * 200, "content_type": "text/plain"}]}
)
WRK_SCRIPT = """
wrk.method = "POST"
wrk.headers["Authorization"] = "Bearer {token}"
wrk.headers["Content-Type"] = "application/json"
wrk.body = [[{body}]]
"""


class Load(NamedTuple):
    """Requests per second, the 99th percentile in milliseconds, how many failed, and the servers'
    processor time for each in microseconds."""

    rate: float
    p99: float
    failed: int
    cpu: float


def _servers_cpu() -> float:
    """Microseconds so far, of the processes that this one has started and that still run."""
    return sum(float(sum(child.cpu_times()[:2])) for child in psutil.Process().children()) * 1e6


def run_broker(database: str) -> None:
    from mqlite.broker.serve import serve

    handler = logging.FileHandler(Path(database).with_name("requests.log"))
    handler.setFormatter(LineFormatter())
    logging.getLogger("mqlite").addHandler(handler)
    logging.getLogger("mqlite").setLevel(logging.INFO)
    with mqlite.open(database, synchronous="OFF") as mq:
        mq.create_queue("bench")
        serve(mq, "127.0.0.1:0", tokens=[TOKEN], ready=lambda url: print(url, flush=True))


def run_bare() -> None:
    import uvicorn

    from mqlite.broker.server.lifecycle import bind, local_url_for_listener

    decoder = msgspec.json.Decoder(Send)
    encoder = msgspec.json.Encoder()
    answer = responses.Sent([1])

    async def app(scope: Any, receive: Any, send: Any) -> None:
        decoder.decode((await receive())["body"])
        body = encoder.encode(answer)
        headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    with bind("127.0.0.1:0") as listener:
        print(local_url_for_listener(listener), flush=True)
        config = uvicorn.Config(
            app, http="httptools", ws="none", lifespan="off", log_config=None, proxy_headers=False
        )
        uvicorn.Server(config).run(sockets=[listener])


@contextmanager
def process(*arguments: str) -> Iterator[str]:
    """A server in a process of its own; yields its URL."""
    command = [sys.executable, __file__, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            yield server.stdout.readline().strip()
        finally:
            server.terminate()


def with_wrk(
    url: str,
    seconds: float,
    connections: int,
    token: str = TOKEN,
    path: str = PATH,
    body: bytes = BODY,
) -> Load:
    return run_wrk(
        url + path, seconds, connections, WRK_SCRIPT.format(token=token, body=body.decode())
    )


def run_wrk(url: str, seconds: float, connections: int, script: str = "") -> Load:
    """What wrk says of the requests that its script makes."""
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
        file.write(script)
        file.flush()
        command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds:g}s", "--latency"]
        command += ["-s", file.name, url]
        before = _servers_cpu()
        text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    rate = re.search(r"Requests/sec:\s+([\d.]+)", text)
    p99 = re.search(r"99%\s+([\d.]+)(us|ms|s)", text)
    failed = re.search(r"Non-2xx or 3xx responses: (\d+)", text)
    assert rate is not None
    assert p99 is not None
    cpu = (_servers_cpu() - before) / max(int(re.findall(r"(\d+) requests in", text)[0]), 1)
    scale = {"us": 0.001, "ms": 1.0, "s": 1000.0}[p99[2]]
    return Load(float(rate[1]), float(p99[1]) * scale, int(failed[1]) if failed else 0, cpu)


async def _one_connection(url: str, until: float, took: list[float], head: str, body: bytes) -> int:
    parts = urlsplit(url)
    reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
    request = f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body
    failed = 0
    while (began := time.perf_counter()) < until:
        writer.write(request)
        answer = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"content-length: (\d+)", answer)
        assert length is not None
        await reader.readexactly(int(length[1]))
        failed += not answer.startswith(b"HTTP/1.1 20")
        took.append(time.perf_counter() - began)
    writer.close()
    return failed


def with_asyncio(
    url: str,
    seconds: float,
    connections: int,
    token: str = TOKEN,
    path: str = PATH,
    body: bytes = BODY,
) -> Load:
    head = f"POST {path} HTTP/1.1\r\nHost: bench\r\nAuthorization: Bearer {token}\r\n"

    async def run() -> Load:
        took: list[float] = []
        before = _servers_cpu()
        until = time.perf_counter() + seconds
        clients = (_one_connection(url, until, took, head, body) for _ in range(connections))
        failed = sum(await asyncio.gather(*clients))
        p99 = statistics.quantiles(took, n=100)[98]
        return Load(len(took) / seconds, p99 * 1000, failed, (_servers_cpu() - before) / len(took))

    return asyncio.run(run())


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--token", choices=["configured", "key", "both"], default="both")
    parser.add_argument("--serve", choices=["broker", "bare"], help=argparse.SUPPRESS)
    parser.add_argument("--db", help="database file; a temporary one by default")
    arguments = parser.parse_args()
    if arguments.serve == "broker":
        run_broker(arguments.db)
    elif arguments.serve == "bare":
        run_bare()
    else:
        compare(arguments)


def compare(arguments: argparse.Namespace) -> None:
    load = with_wrk if shutil.which("wrk") else with_asyncio
    with ExitStack() as stack:
        where = stack.enter_context(tempfile.TemporaryDirectory())
        database = arguments.db or str(Path(where) / "mq.db")
        key = access_key(database)
        bare = stack.enter_context(process("--serve", "bare"))
        broker = stack.enter_context(process("--serve", "broker", "--db", database))
        asked = {"bare": (bare, TOKEN), "configured": (broker, TOKEN), "key": (broker, key)}
        if arguments.token != "both":
            asked = {name: asked[name] for name in ("bare", arguments.token)}
        loads: dict[str, list[Load]] = {name: [] for name in asked}
        for _ in range(arguments.rounds):
            for name, (url, token) in asked.items():
                loads[name].append(load(url, arguments.seconds, arguments.connections, token))
    report(loads, load.__name__, arguments.connections)


def access_key(database: str) -> str:
    with mqlite.open(database, synchronous="OFF") as mq:
        made = mq.create_key(mqlite.generate_key_id(), name="bench", permissions=["send"])
    return made.token


def report(loads: dict[str, list[Load]], by: str, connections: int) -> None:
    print(f"{connections} connections, {by.removeprefix('with_')}, medians")
    rates = {name: statistics.median(one.rate for one in found) for name, found in loads.items()}
    for name, found in loads.items():
        p99 = statistics.median(one.p99 for one in found)
        cpu = statistics.median(one.cpu for one in found)
        failed = sum(one.failed for one in found)
        print(
            f"{name:<10} {rates[name]:>9,.0f} requests/s   ratio {rates[name] / rates['bare']:.2f}"
            f"   p99 {p99:.1f} ms   processor time {cpu:.0f} µs   {failed} failed"
        )


if __name__ == "__main__":
    main()
