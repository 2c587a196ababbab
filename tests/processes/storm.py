"""Processes that share a file send, receive, renew and settle, while some are killed or suspended.

    PYTHONPATH=tests .venv/bin/python -m processes.storm --signals 500 --processes 8 --seed 7

Each process writes down what it is about to do, and what it was told. In the end that must fit together:
nothing acknowledged is lost or done twice, groups keep their order, no message is handed out while
somebody else holds it, and no call fails.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

import mqlite
from support.patience import eventually, lines

_LINE: Final = 100
"""Bytes, about, of a fact."""


class Fact(NamedTuple):
    """What a process has written down; the time is the machine's. `until` is the end of a lease."""

    at: float
    pid: int
    what: str
    body: str
    until: float = 0.0


# -- one of the processes -------------------------------------------------------------------


def work(database: str, log: str) -> None:
    """Send and consume until killed. One thread sends, and takes what is there; another waits."""
    written = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    mq = mqlite.open(database)

    def say(what: str, body: str, until: float = 0.0) -> None:
        fact = Fact(time.monotonic(), os.getpid(), what, body, until)
        os.write(written, json.dumps(fact).encode() + b"\n")

    def consume(wait: int) -> None:
        for message in mq.receive("q", max_messages=2, wait=wait):
            say("got", message.text, message.lease_deadline)
            if message.seq_number % 5 == 0:
                say("renewed", message.text, message.renew().lease_deadline)
            say("settling", message.text)
            message.complete()
            say("done", message.text)

    numbers = count()

    def send() -> None:
        for number in numbers:  # goes on after an error: nothing is sent twice
            group = f"{Path(log).stem}.{number % 3}"  # a number of a process may be used again
            say("sending", f"{group} {number:08}")
            mq.send("q", f"{group} {number:08}", group_id=group)
            say("sent", f"{group} {number:08}")
            consume(0)

    def keep(on: Callable[[], None]) -> None:
        while True:
            try:
                on()
            except mqlite.MqliteError as error:
                say(type(error).__name__, str(error))

    threading.Thread(target=keep, args=(lambda: consume(5),), daemon=True).start()
    keep(send)


# -- the storm ------------------------------------------------------------------------------


class Storm:
    """The processes, and when each was killed."""

    def __init__(self, folder: Path, processes: int) -> None:
        self.database = folder / "mq.db"
        self.deaths: dict[int, float] = {}
        self._folder = folder
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        with mqlite.open(self.database) as mq:
            settings = {"ordering_mode": "group_fifo", "lock_duration": "10m"}
            mq.create_queue("q", max_delivery_count=1000, **settings)  # type: ignore[arg-type]
        for _ in range(processes):
            self._start()

    def _start(self) -> None:
        log = self._folder / f"{len(self.deaths) + len(self._running)}.log"
        command = [sys.executable, "-m", "processes.storm", "--work", str(self.database), str(log)]
        process = subprocess.Popen(
            command, env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        )
        self._running[process.pid] = process

    def strike(self, chance: random.Random) -> None:
        """Once some more was written, kill a process and start another, or suspend one for a while."""
        enough = self._written() + chance.randrange(1, 400) * _LINE
        eventually(lambda: self._written() >= enough)
        assert all(process.poll() is None for process in self._running.values())
        pid = chance.choice([*self._running])
        if chance.random() < 0.5:
            self._kill(pid)
            self._start()
        else:
            # Short, since it may be inside a transaction, for which others wait only 5 s.
            os.kill(pid, signal.SIGSTOP)
            time.sleep(chance.uniform(0, 0.5))
            os.kill(pid, signal.SIGCONT)

    def _written(self) -> int:
        return sum(log.stat().st_size for log in self._folder.glob("*.log"))

    def _kill(self, pid: int) -> None:
        process = self._running.pop(pid)
        self.deaths[pid] = time.monotonic()
        process.kill()
        process.wait()

    def close(self) -> None:
        for pid in list(self._running):
            self._kill(pid)

    def facts(self) -> list[Fact]:
        """All that was written, in its order."""
        logs = self._folder.glob("*.log")
        return sorted(Fact(*json.loads(line)) for log in logs for line in lines(log))


def check(database: Path, facts: list[Fact], deaths: dict[int, float]) -> None:
    """What was written fits together, and with what is in the file."""
    with closing(sqlite3.connect(database)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    with mqlite.open(database) as mq:
        assert mq.examine() == []
        left = {message.text for message in _peek(mq)}
    said: dict[str, set[str]] = defaultdict(set)
    for fact in facts:
        said[fact.what].add(fact.body)
    errors = {what: texts for what, texts in said.items() if what[0].isupper()}
    assert not errors, errors
    assert not said["sent"] - said["settling"] - left, "an acknowledged message is lost"
    done = Counter(fact.body for fact in facts if fact.what == "done")
    assert done.total() == len(done), f"completed twice: {done.most_common(1)}"
    back = said["done"] & left
    assert not back, f"settled, and there again: {[fact for fact in facts if fact.body in back]}"
    held: dict[str, Fact] = {}
    waiting: dict[str, set[str]] = defaultdict(set)
    settled: set[str] = set()
    for fact in facts:
        group = fact.body.partition(" ")[0]
        if fact.what == "sent" and fact.body not in settled:
            waiting[group].add(fact.body)
        elif fact.what == "got":
            assert fact.body <= min(waiting[group], default=fact.body), f"{fact} is out of order"
            if (before := held.get(fact.body)) is not None:
                until = min(before.until, deaths[before.pid])
                assert until <= fact.at, f"{before} still held it at {fact}"
            held[fact.body] = fact
        elif fact.what == "renewed":
            held[fact.body] = held[fact.body]._replace(until=fact.until)
        elif fact.what == "settling":
            settled.add(fact.body)
            waiting[group].discard(fact.body)
            held.pop(fact.body, None)


def _peek(mq: mqlite.Embedded) -> list[mqlite.PeekedMessage]:
    found = page = mq.peek("q", max_messages=1000)
    while page:
        page = mq.peek("q", from_seq=page[-1].seq_number + 1, max_messages=1000)
        found = [*found, *page]
    return found


def storm(folder: Path, signals: int, processes: int, chance: random.Random) -> Storm:
    """Run one, and check it."""
    with closing(Storm(folder, processes)) as running:
        for _ in range(signals):
            running.strike(chance)
    check(running.database, running.facts(), running.deaths)
    return running


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--signals", type=int, default=500)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(2**32))
    parser.add_argument("--work", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.work:
        work(*arguments.work)
        return
    print(f"--seed {arguments.seed}", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        chance = random.Random(arguments.seed)
        ended = storm(Path(folder), arguments.signals, arguments.processes, chance)
        print(f"{len(ended.deaths)} processes:", dict(Counter(each.what for each in ended.facts())))


if __name__ == "__main__":
    main()
