"""A file that several processes have open, beside HTTP, in turns on the same owner.

    python -m bench.sharing [--rounds 5] [--seconds 2]

The owner is a broker process; it answers over HTTP and, as every owner does, the processes that have
opened the file themselves. One of these is compared with the sync HTTP client, eight of them with 64
HTTP connections. All send the same single messages of 200 bytes.

The ceiling is what no way through an owner can pass: senders that only write the body to a socket and
read a byte, and an owner that only hands what has come to `send_batch`.
"""

from __future__ import annotations

import argparse
import multiprocessing
import selectors
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psutil

import mqlite
from bench.client import BODY, TASKS, cpu
from bench.harness import Result, print_table, queue_on_disk
from bench.http_send import TOKEN, process, with_asyncio, with_wrk
from mqlite.embedded.sharing.address import owner_of
from mqlite.queue import MQ

PEERS = 8


def sends(mq: MQ, seconds: float) -> float:
    """Messages a second of one thread."""
    mq.send("bench", BODY)
    sent, until = 0, time.perf_counter() + seconds
    while time.perf_counter() < until:
        mq.send("bench", BODY, content_type="text/plain")
        sent += 1
    return sent / seconds


@contextmanager
def peers(database: str) -> Iterator[Callable[[float], float]]:
    """Processes that have the file open; yields what makes them send, and adds up their rates."""
    command = [sys.executable, "-m", "bench.sharing", "--peer", database]
    started = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for _ in range(PEERS)
    ]

    def ask(each: subprocess.Popen[str], line: str) -> None:
        assert each.stdin is not None
        each.stdin.write(line)
        each.stdin.flush()

    def hear(each: subprocess.Popen[str]) -> float:
        assert each.stdout is not None
        return float(each.stdout.readline())

    def all_send(seconds: float) -> float:
        for each in started:
            ask(each, f"{seconds}\n")
        return sum(map(hear, started))

    all_send(0.1)
    yield all_send
    for each in started:
        with each:
            assert each.stdin is not None
            each.stdin.close()


def peer(database: str) -> None:
    with closing(mqlite.open(database)) as mq:
        assert mq.remote
        for line in sys.stdin:
            print(sends(mq, float(line)), flush=True)


def bare_sender(sock: socket.socket) -> None:
    while sock.recv(1):
        sock.send(BODY)


@contextmanager
def bare_peers(number: int) -> Iterator[Callable[[float], float]]:
    """`peers` without a protocol, of a file that this process owns."""
    with queue_on_disk() as (mq, _), selectors.DefaultSelector() as selector, ExitStack() as stack:
        for _ in range(number):
            ours, theirs = map(stack.enter_context, socket.socketpair())
            sender = multiprocessing.get_context("spawn").Process(target=bare_sender, args=[theirs])
            sender.start()
            stack.callback(sender.kill)
            ours.send(b"!")
            ours.recv(1, socket.MSG_PEEK)
            selector.register(ours, selectors.EVENT_READ, ours)

        def answer(seconds: float) -> float:
            sent, until = 0, time.perf_counter() + seconds
            while time.perf_counter() < until:
                ready = [key.data for key, _ in selector.select()]
                sent += len(mq.send_batch("q", [sock.recv(len(BODY)) for sock in ready]))
                for sock in ready:
                    sock.send(b"!")
            return sent / seconds

        yield answer


def compare(
    name: str,
    baseline: Callable[[], float],
    subject: Callable[[], float],
    ceiling: Callable[[float], float],
    owner: psutil.Process,
    *,
    rounds: int,
    seconds: float,
    least: float,
) -> Result:
    """The ratio of the rates; beside it what a message costs the owner."""

    def timed(work: Callable[[], float]) -> tuple[float, float]:
        before = cpu(owner)
        rate = work()
        return rate, (cpu(owner) - before) / (rate * seconds) * 1e6

    pairs = [(timed(baseline), timed(subject), ceiling(seconds)) for _ in range(rounds)]
    most = statistics.median(pair[2] for pair in pairs)
    base, base_cpu = (statistics.median(pair[0][i] for pair in pairs) for i in (0, 1))
    ours, ours_cpu = (statistics.median(pair[1][i] for pair in pairs) for i in (0, 1))
    value = (
        f"{ours / base:.2f} ({base:,.0f}/s over HTTP, {ours:,.0f}/s; "
        f"processor time of the owner {base_cpu:.0f} and {ours_cpu:.0f} us); ceiling {most / base:.2f}"
    )
    return Result(name, value, f"at least {least}", ours / base >= least)


def measure(rounds: int = 5, seconds: float = 2) -> list[Result]:
    load = with_wrk if shutil.which("wrk") else with_asyncio
    with tempfile.TemporaryDirectory() as folder:
        database = str(Path(folder) / "mq.db")
        with process("--serve", "broker", "--db", database) as url:
            found = owner_of(Path(database).resolve())
            assert found is not None
            owner = psutil.Process(found.pid)
            with (
                mqlite.connect(url, token=TOKEN) as client,
                mqlite.open(database) as mq,
                bare_peers(1) as ceiling,
            ):
                one = compare(
                    "one process beside the owner, beside the sync HTTP client",
                    lambda: sends(client, seconds),
                    lambda: sends(mq, seconds),
                    ceiling,
                    owner,
                    rounds=rounds,
                    seconds=seconds,
                    least=2.0,
                )
            with peers(database) as all_send, bare_peers(PEERS) as ceiling:
                many = compare(
                    f"{PEERS} processes beside the owner, beside {TASKS} HTTP connections",
                    lambda: load(url, seconds, TASKS).rate,
                    lambda: all_send(seconds),
                    ceiling,
                    owner,
                    rounds=rounds,
                    seconds=seconds,
                    least=1.0,
                )
    return [one, many]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--peer", metavar="DATABASE", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.peer:
        peer(arguments.peer)
    else:
        print_table(measure(arguments.rounds, arguments.seconds))


if __name__ == "__main__":
    main()
