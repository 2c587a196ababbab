"""What a broker process costs: memory at rest and after a drain, and how fast a long poll wakes.

python -m bench.broker_process
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from bench.harness import Result, print_table
from mqlite import Client

MESSAGES = 1_000_000


@contextmanager
def broker(**variables: str) -> Iterator[tuple[str, psutil.Process]]:
    """`mqlite serve` on a file of its own, with more `variables` in its environment; yields the URL and the process."""
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | {
            "MQLITE_DB": f"file:{Path(folder) / 'mq.db'}",
            "MQLITE_TOKENS": "off",
            **variables,
        }
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        command = [sys.executable, "-m", "mqlite", "serve", "--addr", address]
        log = Path(folder) / "log"  # to read a pipe would take the time of who measures
        with (
            log.open("wb") as file,
            subprocess.Popen(command, env=environment, stderr=file) as process,
        ):
            try:
                while b"ready" not in log.read_bytes():
                    if process.poll() is not None:
                        raise RuntimeError(f"the broker did not start: {log.read_text()}")
                    time.sleep(0.05)
                yield f"http://{address}", psutil.Process(process.pid)
            finally:
                process.terminate()


def memory(client: Client, process: psutil.Process) -> list[Result]:
    client.create_queue("drain")
    at_rest = process.memory_info().rss / 1e6
    for _ in range(MESSAGES // 200):
        client.send_batch("drain", [b"x" * 256] * 200)
    drained = 0
    while messages := client.receive("drain", max_messages=256):
        client.complete_batch("drain", messages)
        drained += len(messages)
    assert drained == MESSAGES
    after = process.memory_info().rss / 1e6
    return [
        Result("broker at rest", f"{at_rest:.0f} MB", "under 60 MB", at_rest < 60),
        Result(
            f"after {MESSAGES:,} messages in and out",
            f"{after:.0f} MB",
            "under 60 MB",
            after < 60,
        ),
    ]


def wake_up(url: str, rounds: int = 200) -> Result:
    """From just before a send to the receipt of its message by a waiting long poll."""
    sender = Client(url)
    sender.create_queue("wake")
    received: list[float] = []

    def receive() -> None:
        with Client(url) as receiver:
            for _ in range(rounds):
                [message] = receiver.receive("wake", wait=20)
                received.append(time.perf_counter())
                message.complete()

    thread = threading.Thread(target=receive)
    thread.start()
    took = []
    for round_ in range(rounds):
        time.sleep(0.02)  # the poll must be waiting
        started = time.perf_counter()
        sender.send("wake", b"x")
        while len(received) <= round_:
            time.sleep(0.0005)
        took.append(received[round_] - started)
    thread.join()
    sender.close()
    median = statistics.median(took) * 1000
    return Result(
        "long poll, from send to receipt", f"median {median:.1f} ms", "under 5 ms", median < 5
    )


def measure() -> list[Result]:
    with broker(MQLITE_SYNC="OFF") as (url, process), Client(url) as client:
        return [*memory(client, process), wake_up(url)]


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    print_table(measure())
