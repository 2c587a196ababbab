"""One request at a time: what a single connection gets out of a broker, and how long others wait.

    python -m bench.one_connection [--rounds 5] [--seconds 1]

Needs wrk. The broker authenticates, logs every request and commits each to a file (without flushes).
`/healthz`, single sends, and receives that are each followed by the completion are asked for in
turns; read the ratios. Then `/healthz` is asked on one connection while others keep the broker busy
in a way that could hold it up: the 99th percentile is what such a client waits.
"""

from __future__ import annotations

import argparse
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import mqlite
from bench import http_send
from bench.harness import Result, print_table
from bench.http_send import TOKEN, Load, run_wrk, with_wrk
from mqlite.requests.receiving import Receive
from mqlite.requests.settling import Complete
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE

BATCH = [b"x" * 1024] * 256
LOCKED_S = 0.03
DRAIN = f"""
wrk.method = "POST"
wrk.headers["Authorization"] = "Bearer $token"
wrk.headers["Content-Type"] = "application/json"
local receive = wrk.format(nil, "{RPC_BY_REQUEST_TYPE[Receive].path}", nil, '{{"queue":"bench"}}')
local following = receive
request = function() return following end
response = function(status, headers, body)
  local number, token = string.match(body, '"seq_number":(%d+).-"lock_token":"([^"]+)"')
  following = receive
  if number then
    following = wrk.format(nil, "{RPC_BY_REQUEST_TYPE[Complete].path}", nil,
      '{{"queue":"bench","seq_number":' .. number .. ',"lock_token":"' .. token .. '"}}')
  end
end
"""


@contextmanager
def broker() -> Iterator[tuple[str, Path]]:
    """A broker process with a queue `bench`; yields its URL and its file."""
    with tempfile.TemporaryDirectory() as folder:
        database = Path(folder) / "mq.db"
        command = [sys.executable, http_send.__file__, "--serve", "broker", "--db", str(database)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
            assert server.stdout is not None
            try:
                yield server.stdout.readline().strip(), database
            finally:
                server.terminate()


def drain(url: str, seconds: float, token: str = TOKEN) -> Load:
    """Requests of one connection that receives a message and completes it, again and again."""
    return run_wrk(url, seconds, 1, DRAIN.replace("$token", token))


def beside_healthz(rounds: int, seconds: float) -> list[Result]:
    loads: dict[str, list[Load]] = {"healthz": [], "send": [], "receive and complete": []}
    with broker() as (url, _):
        for _ in range(rounds):
            loads["healthz"].append(run_wrk(url + "/healthz", seconds, 1))
            loads["send"].append(with_wrk(url, seconds, 1))
            loads["receive and complete"].append(drain(url, seconds))
    assert not any(one.failed for found in loads.values() for one in found)
    cpu = {name: statistics.median(one.cpu for one in found) for name, found in loads.items()}
    base = statistics.median(one.rate for one in loads.pop("healthz"))
    results = []
    for name, found in loads.items():
        rate = statistics.median(one.rate for one in found)
        p99 = statistics.median(one.p99 for one in found)
        value = (
            f"{rate / base:.2f} ({rate:,.0f}/s beside {base:,.0f}/s; p99 {p99:.1f} ms; "
            f"processor time {cpu[name]:.0f} beside {cpu['healthz']:.0f} µs)"
        )
        results.append(
            Result(
                f"{name}, one connection, beside `/healthz`",
                value,
                "at least 0.5",
                rate / base >= 0.5,
            )
        )
    return results


@contextmanager
def again_and_again(work: Callable[[], object]) -> Iterator[None]:
    """Beside the block."""
    over = threading.Event()

    def repeat() -> None:
        while not over.is_set():
            work()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def lock(database: Path) -> None:
    """As another program does that writes to the file."""
    with sqlite3.connect(database, isolation_level=None, timeout=1) as other:
        other.execute("BEGIN IMMEDIATE")
        time.sleep(LOCKED_S)
        other.execute("ROLLBACK")
    other.close()
    time.sleep(LOCKED_S)


def what_others_wait(rounds: int, seconds: float) -> list[Result]:
    waits: dict[str, list[float]] = {}
    with broker() as (url, database), mqlite.connect(url, token=TOKEN) as client:
        send = partial(client.send, "bench", b"x" * 200)
        rest = partial(time.sleep, LOCKED_S)
        busy: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
            "nothing": (rest, rest),
            "single sends, and their checkpoints": (send, rest),
            "batches of 256 KiB": (send, partial(client.send_batch, "bench", BATCH)),
            f"a file that is locked for {LOCKED_S * 1000:.0f} ms": (send, partial(lock, database)),
        }
        for _ in range(rounds):
            for name, (one, other) in busy.items():
                with again_and_again(one), again_and_again(other):
                    found = run_wrk(url + "/healthz", seconds, 1)
                waits.setdefault(name, []).append(found.p99)
    return [
        Result(
            f"99th percentile of `/healthz` beside {name}",
            f"{statistics.median(found):.1f} ms",
            "reported",
            True,
        )
        for name, found in waits.items()
    ]


def measure(rounds: int = 5, seconds: float = 1) -> list[Result]:
    return beside_healthz(rounds, seconds) + what_others_wait(rounds, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1)
    arguments = parser.parse_args()
    print_table(measure(arguments.rounds, arguments.seconds))


if __name__ == "__main__":
    main()
