"""A broker on a file under steady load, with restarts: nothing may be lost, and nothing may grow.

PYTHONPATH=tests python -m chaos.soak --minutes 60
"""

from __future__ import annotations

import argparse
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from signal import Signals
from statistics import fmean
from time import monotonic
from typing import Final

import psutil

import mqlite
from support.external import free_port
from support.patience import PATIENCE_S, eventually

from .load import QUEUES, TOKEN, prepare

Sample = dict[str, float]

DRAIN_S: Final = 180
"""Enough for a lease to run out several times."""
SAMPLES: Final = 60
RESTARTS: Final = {
    2: Signals.SIGTERM,
    4: Signals.SIGKILL,
    6: Signals.SIGKILL,
    55: Signals.SIGKILL,
    57: Signals.SIGTERM,
}
"""After which samples. One broker lives for most of the time, all other programs for all of it."""
EARLIER, LATER = slice(35, 45), slice(45, 55)
"""The samples that are compared: in an hour's soak, receipts have begun to expire by then."""
NOISE: Final = {"MiB": 1, "threads": 2, "files": 4, "rows": 100}
"""By how much a number of each unit may grow, beyond a twentieth. Times are shown and not judged:
they depend on what else the machine does."""


class Books:
    """What the programs have noted."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._read: Counter[Path] = Counter()
        self.sent: set[tuple[str, str]] = set()
        self.handled: Counter[tuple[str, str]] = Counter()
        self.refusals: list[tuple[str, float, float]] = []
        self.faults: list[str] = []

    def catch_up(self) -> Sample:
        """Read what is new; answers how long its steps took."""
        took = defaultdict(list)
        for path in self._folder.glob("*.notes"):
            *lines, _unfinished = path.read_bytes()[self._read[path] :].split(b"\n")
            for line in lines:
                self._read[path] += len(line) + 1
                match json.loads(line):
                    case "sent", queue, body, _:
                        self.sent.add((queue, body))
                    case "handled", queue, body, _:
                        self.handled[queue, body] += 1
                    case "took", step, began, ended:
                        took[step].append(1000 * (ended - began))
                    case "refused", why, began, ended:
                        self.refusals.append((why, began, ended))
                    case "fault", why, _:
                        self.faults.append(why)
        return {
            f"{step} p{rank} ms": sorted(times)[len(times) * rank // 100]
            for step, times in took.items()
            for rank in (50, 99)
        }


class Soak:
    """The processes, and what is measured of them."""

    def __init__(self, folder: Path, resources: ExitStack) -> None:
        self._folder = folder
        self._resources = resources
        self._address = f"127.0.0.1:{free_port()}"
        self._running: dict[str, psutil.Process] = {}
        self._cpu: dict[int, float] = defaultdict(float)
        self.outages: list[tuple[float, float]] = []
        self.books = Books(folder)
        url = f"http://{self._address}"
        self._mq = resources.enter_context(mqlite.connect(url, token=TOKEN))
        self._serve()
        prepare(self._mq)
        for role in ("clients", "worker", "peer"):
            self._start(role, "chaos.load", role, str(folder), url)
        eventually(lambda: any(path.stat().st_size for path in folder.glob("peer.notes")))

    def _start(self, role: str, *arguments: str) -> None:
        settings = {"MQLITE_DB": str(self._folder / "mq.db"), "MQLITE_TOKENS": TOKEN}
        with (self._folder / f"{role}.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                env=os.environ | settings,
                stdout=log,
                stderr=log,
            )
        self._resources.enter_context(process)
        self._resources.callback(process.kill)
        self._running[role] = psutil.Process(process.pid)

    def _serve(self) -> None:
        self._start("broker", "mqlite", "serve", "--addr", self._address, "--metrics")
        give_up = monotonic() + PATIENCE_S
        while monotonic() < give_up:
            with suppress(mqlite.Unavailable):
                self._mq.status()
                return
        raise TimeoutError("the broker does not start")

    def _database(self) -> closing[sqlite3.Connection]:
        return closing(sqlite3.connect(self._folder / "mq.db", timeout=PATIENCE_S))

    def restart(self, signal: Signals) -> None:
        since = monotonic()
        self._running["broker"].send_signal(signal)
        status = self._running["broker"].wait(PATIENCE_S)
        if signal == Signals.SIGTERM and status != 0:
            self.books.faults.append(f"the broker stopped with status {status}")
        self._serve()
        self.outages.append((since, monotonic() + 1))

    def sample(self) -> Sample:
        """Each name ends in its unit."""
        before = self.books.handled.total()
        sample = self.books.catch_up()
        sample["handled messages"] = handled = self.books.handled.total() - before
        for role, process in self._running.items():
            assert process.status() != psutil.STATUS_ZOMBIE, f"{role} has ended"
            cpu = sum(process.cpu_times()[:2])
            spent, self._cpu[process.pid] = cpu - self._cpu[process.pid], cpu
            sample[f"{role} CPU/message ms"] = 1000 * spent / max(handled, 1)
            sample[f"{role} RSS MiB"] = process.memory_info().rss / 2**20
            sample[f"{role} threads"] = process.num_threads()
            sample[f"{role} open files"] = process.num_fds()
        with self._database() as database:
            for name in ("mq.db", "mq.db-wal"):
                sample[f"{name} MiB"] = (self._folder / name).stat().st_size / 2**20
            for (table,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'"):
                [[sample[f"{table} rows"]]] = database.execute(f"SELECT count(*) FROM {table}")
        return sample

    def finish(self) -> list[str]:
        """Let the senders end and the receivers catch up; answers what is wrong then."""
        (self._folder / "enough").touch()
        for _ in range(DRAIN_S):
            time.sleep(1)
            left = sum(stats.total - stats.dead_lettered for stats in map(self._mq.stats, QUEUES))
            if not left:
                break
        books = self.books
        books.catch_up()
        with mqlite.open(self._folder / "mq.db") as mq:
            problems = [*books.faults, *mq.examine()]
        problems += [f"{left} messages are left"] if left else []
        problems += [f"lost: {message}" for message in books.sent - books.handled.keys()]
        return problems + [
            f"refused while the broker ran: {why}"
            for why, began, ended in books.refusals
            if not any(began <= until and since <= ended for since, until in self.outages)
        ]


def level(samples: list[Sample], name: str) -> float:
    return fmean([sample[name] for sample in samples if name in sample] or [0])


def growth(samples: list[Sample]) -> list[str]:
    """What has not levelled off."""
    found = []
    for name in samples[-1]:
        earlier, later = level(samples[EARLIER], name), level(samples[LATER], name)
        unit = name.split()[-1]
        if unit in NOISE and later > 1.05 * earlier + NOISE[unit]:
            found.append(f"grows: {name}, from {earlier:.1f} to {later:.1f}")
    return found


def table(samples: list[Sample]) -> str:
    """A line for each number, and a column for each five samples."""
    columns = [samples[first : first + 5] for first in range(0, len(samples), 5)]
    return "\n".join(
        name.ljust(34) + "".join(f"{level(column, name):9.1f}" for column in columns)
        for name in sorted(samples[-1])
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="growth is judged from 60 on")
    minutes = parser.parse_args().minutes
    folder = Path(tempfile.mkdtemp(prefix="mqlite-soak-"))
    print(f"database, logs and samples stay in {folder}", flush=True)
    samples = []
    with ExitStack() as resources, (folder / "samples.jsonl").open("w") as kept:
        soak = Soak(folder, resources)
        began = monotonic()
        for number in range(1, SAMPLES + 1):
            time.sleep(max(0, began + 60 * minutes * number / SAMPLES - monotonic()))
            samples.append(soak.sample())
            print(json.dumps(samples[-1]), file=kept, flush=True)
            if number in RESTARTS:
                soak.restart(RESTARTS[number])
        problems = soak.finish() + (growth(samples) if minutes >= 60 else [])
    books = soak.books
    print(table(samples), *problems[:30], sep="\n")
    print(
        f"{len(books.sent)} messages acknowledged,"
        f" {sum(books.handled[message] > 1 for message in books.sent)} handled more than once;"
        f" {len(soak.outages)} restarts, {len(books.refusals)} refusals; {len(problems)} problems"
    )
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
