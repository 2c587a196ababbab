"""From the commit of another process to a waiting receiver.

    python -m bench.outbox [--messages 400]

A process that has nothing but a connection of `sqlite3` sends by `mqlite.outbox`; one that has the file
open sends by `mq.transaction()`. In turns with both, the receiving process sends to itself. Measured is the time from
before the send until the message is in the hands of a receiver that waits in that process.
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
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import mqlite
from bench.harness import Result, print_table

PAUSE_S = 0.02
"""Between two messages; after each hundredth so long that the receiver expects no other."""
LONG_PAUSE_S = 1.1


def sender(database: str) -> None:
    """Sends as each line says."""
    own = sqlite3.connect(database, isolation_level=None)
    mqlite.configure(own)
    own.execute("PRAGMA synchronous = NORMAL")  # mqlite's OFF
    with closing(own), mqlite.open(database, synchronous="OFF") as mq:
        for line in sys.stdin:
            if line == "outbox\n":
                own.execute("BEGIN IMMEDIATE")
                mqlite.outbox(own).send("bench", str(time.monotonic_ns()))
                own.execute("COMMIT")
            else:
                with mq.transaction() as tx:
                    tx.send("bench", str(time.monotonic_ns()))


def measure(messages: int = 400) -> list[Result]:
    with tempfile.TemporaryDirectory() as folder:
        database = str(Path(folder) / "mq.db")
        with mqlite.open(database, synchronous="OFF") as mq:
            mq.create_queue("bench")
            command = [sys.executable, "-m", "bench.outbox", "--sender", database]
            with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as process:
                assert process.stdin is not None
                tell = process.stdin

                def ask(line: str) -> Callable[[], object]:
                    def send() -> None:
                        tell.write(line)
                        tell.flush()

                    return send

                ways = {
                    "the same process": lambda: mq.send("bench", str(time.monotonic_ns())),
                    "an outbox in another process": ask("outbox\n"),
                    "a transaction in another process": ask("transaction\n"),
                }
                taken = times(mq, ways, messages)
                tell.close()
    return [result(way, found) for way, found in taken.items()]


def times(
    mq: mqlite.Embedded, ways: dict[str, Callable[[], object]], messages: int
) -> dict[str, list[float]]:
    """In ms, sorted."""
    taken: dict[str, list[float]] = {way: [] for way in ways}
    for number in range(-len(ways), messages):
        for way, send in ways.items():
            threading.Timer(LONG_PAUSE_S if number % 100 == 0 else PAUSE_S, send).start()
            [message] = mq.receive("bench", wait="20s")
            if number >= 0:
                taken[way].append((time.monotonic_ns() - int(message.body)) / 1e6)
            message.complete()
    return {way: sorted(found) for way, found in taken.items()}


def result(way: str, found: list[float]) -> Result:
    median, late = statistics.median(found), found[int(len(found) * 0.99)]
    return Result(
        f"{way}, to a waiting receiver",
        f"{median:.2f} ms, p99 {late:.2f} ms",
        "2 ms, p99 5 ms",
        median < 2 and late < 5,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=400)
    parser.add_argument("--sender")
    options = parser.parse_args()
    if options.sender:
        sender(options.sender)
    else:
        print_table(measure(options.messages))


if __name__ == "__main__":
    main()
