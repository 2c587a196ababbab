"""Brokers and programs on one PostgreSQL database, which die, lose their connections and their server.

PYTHONPATH=tests python -m chaos.storm --seconds 300 --seed 7
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Any, Final, Literal

import psycopg

import mqlite
from support import postgres
from support.external import free_port
from support.patience import eventually

from .judging import MAX_DELIVERIES, History
from .worker import QUEUES, TOPIC, Notes, Worker

WORKER: Final = Path(__file__).with_name("worker.py")
ARRIVALS: Final = {**{queue: (queue,) for queue in QUEUES}, TOPIC: QUEUES[3:]}
LEASE: Final = "1s"
_OTHERS: Final = """
    SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
"""


class Process:
    """One that is to be killed, and what it says."""

    def __init__(self, arguments: list[str], said: Path, notes: Path, url: str) -> None:
        self._said = said
        self._notes = notes
        with said.open("wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, *arguments],
                env={**os.environ, "MQLITE_DB": url, "MQLITE_TOKENS": "off"},
                stdout=output,
                stderr=output,
            )

    @property
    def works(self) -> bool:
        """Whether it has said anything yet: starting takes a while."""
        return self._notes.exists() and self._notes.stat().st_size > 0

    @property
    def last_words(self) -> str:
        """Of one that has ended by itself."""
        if self._process.poll() is None:
            return ""
        return self._said.read_text().strip().rpartition("\n")[2] or "nothing"

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@dataclass
class Options:
    """How much of everything. A `pause` in seconds lies between two kills."""

    seconds: float
    seed: int
    brokers: int = 3
    programs: int = 8
    clients: int = 1
    pause: float = 1.0
    restarts: float = 20.0


class Storm:
    """The processes, and what befalls them."""

    def __init__(self, options: Options, folder: Path) -> None:
        self.options = options
        self.chance = random.Random(options.seed)
        self.happened: Counter[str] = Counter()
        self.cuts: list[tuple[float, float]] = []
        """When connections were cut, or the server was not there."""
        self.crashes: list[tuple[float, float]] = []
        self._folder = folder
        # The server of the tests waits for no disk, and so would forget what it has answered.
        self.url = f"{postgres.fresh_schema()}&options=-csynchronous_commit%3Don"
        self._ports = [free_port() for _ in range(options.brokers)]
        self._started = 0

    def prepare(self) -> None:
        with mqlite.open(self.url) as mq:
            mq.subscribe(TOPIC, "copies")
            mq.subscribe(TOPIC, "kept")
            settings: dict[str, Any] = {
                "lock_duration": LEASE,
                "max_delivery_count": MAX_DELIVERIES,
            }
            mq.create_queue("standard", **settings)
            mq.create_queue("groups", ordering_mode="group_fifo", **settings)
            mq.create_queue("strict", ordering_mode="strict_fifo", **settings)
            mq.create_queue("copies", kind="subscription", **settings)
            mq.create_queue("kept", kind="subscription", retain_completed="1h", **settings)

    def start(self, kind: str, number: int) -> Process:
        """A broker, a program with the queue inside, or one that asks brokers."""
        self._started += 1
        said = self._folder / f"{self._started}.{kind}"
        if kind == "broker":
            arguments = ["-m", "mqlite", "serve", "--addr", f"127.0.0.1:{self._ports[number]}"]
            return Process(arguments, said, said, self.url)
        brokers = [f"http://127.0.0.1:{port}" for port in self._ports]
        urls = brokers if kind == "client" else []
        notes = self._folder / f"{self._started}.notes"
        arguments = [str(WORKER), f"{self.options.seed}.{self._started}", str(notes), *urls]
        return Process(arguments, said, notes, self.url)

    def rage(self) -> None:
        """Until the time is over; then nobody is left."""
        options = self.options
        kinds = (
            [("broker", number) for number in range(options.brokers)]
            + [("program", number) for number in range(options.programs)]
            + [("client", number) for number in range(options.clients)]
        )
        running = {kind: self.start(*kind) for kind in kinds}
        try:
            eventually(lambda: all(process.works for process in running.values()), 180)
            end = monotonic() + options.seconds
            restart = monotonic() + options.restarts / 2
            while monotonic() < end:
                time.sleep(options.pause * self.chance.uniform(0.5, 1.5))
                kind = self.chance.choice(kinds)
                if running[kind].works:
                    if words := running[kind].last_words:
                        self.happened[f"{kind[0]} ended: {words}"] += 1
                    running[kind].kill()
                    self.happened["killed"] += 1
                    running[kind] = self.start(*kind)
                if self.chance.random() < 0.3:
                    self.cut()
                if self.chance.random() < 0.3:
                    self.hold_open()
                if monotonic() > restart:
                    restart = monotonic() + options.restarts
                    self.restart_server()
        finally:
            for process in running.values():
                process.kill()

    def cut(self) -> None:
        """End some connections, whatever they are doing."""
        since = monotonic()
        with self._connected() as connection:
            for (pid,) in connection.execute(_OTHERS).fetchall():
                if self.chance.random() < 0.2:
                    connection.execute("SELECT pg_terminate_backend(%s)", (pid,))
                    self.happened["cut"] += 1
        self.cuts.append((since, monotonic()))

    def hold_open(self) -> None:
        """An application that reads, and leaves its transaction open for a while."""

        def hold() -> None:
            with (
                suppress(psycopg.OperationalError),
                self._connected() as connection,
                connection.transaction(),
            ):
                connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                connection.execute("SELECT count(*) FROM pg_class")
                time.sleep(2)

        threading.Thread(target=hold, daemon=True).start()
        self.happened["held open"] += 1

    def restart_server(self) -> None:
        how: Literal["fast", "immediate"] = self.chance.choice(("fast", "immediate"))
        since = monotonic()
        postgres.restart(how)
        self.cuts.append((since, monotonic()))
        if how == "immediate":
            self.crashes.append((since, monotonic()))
        self.happened[f"{how} restart"] += 1

    @contextmanager
    def _connected(self) -> Iterator[psycopg.Connection[Any]]:
        with psycopg.connect(postgres.server(), autocommit=True) as connection:
            yield connection

    def drain(self, seconds: float) -> set[tuple[str, str]]:
        """Complete everything; answers what is left, which is dead and expired."""
        notes = Notes(str(self._folder / "drain.notes"))
        with mqlite.open(self.url) as mq:
            worker = Worker(mq, notes, f"{self.options.seed}.drain")
            give_up = monotonic() + seconds
            while monotonic() < give_up and any(_to_do(mq, queue) for queue in QUEUES):
                for queue in QUEUES:
                    self._drain(worker, queue)
            left = {
                (queue, message.text.strip())
                for queue in QUEUES
                for message in mq.peek(queue, max_messages=1000)
            }
            return left

    def _drain(self, worker: Worker, queue: str) -> None:
        mq = worker.mq
        mq.redrive(queue)
        while True:
            asked = monotonic()
            found = mq.receive(queue, max_messages=256)
            if not found:
                deferred = mq.peek(queue, state="deferred", max_messages=256)
                if not deferred:
                    return
                found = mq.receive_deferred(queue, [message.seq_number for message in deferred])
            worker.got(queue, found, asked)
            worker.complete(queue, found)


def _to_do(mq: mqlite.Embedded, queue: str) -> int:
    stats = mq.stats(queue)
    return stats.active + stats.locked + stats.deferred + stats.scheduled + stats.dead_lettered


def run(options: Options) -> tuple[list[str], str]:
    """What is wrong after a storm, and how heavy it was."""
    with ExitStack() as resources:
        folder = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="mqlite-chaos-")))
        storm = Storm(options, folder)
        storm.prepare()
        storm.rage()
        began = monotonic()
        left = storm.drain(60)
        history = History(ARRIVALS)
        history.read(folder.glob("*.notes"))
        problems = history.judge(left, storm.cuts, storm.crashes)
        with mqlite.open(storm.url) as mq:
            problems += mq.examine()
        seen = Counter(refusal.reason for refusal in history.refusals)
        summary = (
            f"seed {options.seed}: {history.facts} facts, {len(history.sent)} messages,"
            f" {len(history.leases)} deliveries, {dict(storm.happened)};"
            f" drained in {monotonic() - began:.1f} s, left {len(left)}; refused: {dict(seen)}"
        )
        return problems, summary


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--brokers", type=int, default=3)
    parser.add_argument("--programs", type=int, default=8)
    parser.add_argument("--clients", type=int, default=1)
    problems, summary = run(Options(**vars(parser.parse_args())))
    print(summary)
    print(*problems[:30], sep="\n")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
