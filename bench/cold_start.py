"""How long a new process takes to send one message, beside one that does nothing.

    python -m bench.cold_start [--rounds 21] [--revision REVISION]

The file (WAL, NORMAL) and its queue exist, and bytecode is cached, as after an installation.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import mqlite
from bench.broker_process import broker
from bench.harness import Result, print_table
from bench.revisions import ROOT, source_of

LIBRARIES = "import json, logging, msgspec, pathlib, sqlite3"
SEND = "import mqlite\nwith mqlite.{} as mq: mq.send('q', 'x')"


def milliseconds(commands: dict[str, list[str]], folder: str, rounds: int) -> dict[str, float]:
    """The median of each, as arguments of Python."""
    environment = os.environ | {
        "MQLITE_DB": "file:mq.db",
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONPYCACHEPREFIX": folder,
    }
    took: dict[str, list[float]] = {name: [] for name in commands}
    for _ in range(1 + rounds):
        for name, arguments in commands.items():
            began = time.perf_counter()
            subprocess.check_output([sys.executable, *arguments], cwd=folder, env=environment)
            took[name].append((time.perf_counter() - began) * 1000)
    return {name: statistics.median(found[1:]) for name, found in took.items()}


def measure(rounds: int = 21) -> list[Result]:
    with tempfile.TemporaryDirectory() as folder, broker() as (url, _):
        with mqlite.open(Path(folder, "mq.db")) as mq, mqlite.connect(url) as client:
            mq.create_queue("q")
            client.create_queue("q")
        commands = {
            "nothing": ["-c", "pass"],
            "the libraries": ["-c", LIBRARIES],
            "mqlite with its libraries": ["-c", "from mqlite import open"],
            "program, file": ["-c", SEND.format("open('mq.db')")],
            "program, broker": ["-c", SEND.format(f"connect({url!r})")],
            "version": ["-m", "mqlite", "version"],
            "command, file": ["-m", "mqlite", "send", "q", "x"],
            "command, broker": ["-m", "mqlite", "send", "--endpoint", url, "q", "x"],
        }
        took = milliseconds(commands, folder, rounds)
    results = []
    nothing, version = took["nothing"], took["version"]
    for where in ("file", "broker"):
        more, command = took[f"program, {where}"] - nothing, took[f"command, {where}"]
        results += [
            Result(
                f"import, send to a {where} and exit, over `python -c pass`",
                f"{more:.0f} ms over {nothing:.0f} ms",
                "under 60 ms",
                more < 60,
            ),
            Result(
                f"`mqlite send` to a {where}, times `mqlite version`",
                f"{command / version:.1f} ({command:.0f} ms beside {version:.0f} ms)",
                "under 1.5",
                command < 1.5 * version,
            ),
        ]
    return results + [
        Result(f"only importing {what}", f"{took[what] - nothing:.0f} ms", "reported", True)
        for what in ("the libraries", "mqlite with its libraries")
    ]


def compare(revision: str, rounds: int) -> list[Result]:
    """The checkout and another revision in turns, each with a file of its own."""
    with tempfile.TemporaryDirectory() as folder, source_of(revision) as theirs:
        commands = {"nothing": ["-c", "pass"], "libraries": ["-c", LIBRARIES]}
        for name, source in (("theirs", theirs), ("ours", ROOT / "src")):
            start = f"import sys; sys.path.insert(0, {str(source)!r})\n"
            create = f"{start}import mqlite; mqlite.open('{name}.db').create_queue('q')"
            subprocess.run([sys.executable, "-c", create], cwd=folder, check=True)
            commands[name] = ["-c", start + SEND.format(f"open('{name}.db')")]
        took = milliseconds(commands, folder, rounds)
    ours, before, floor = (took[name] - took["nothing"] for name in ("ours", "theirs", "libraries"))
    value = f"{ours / before:.2f} ({ours:.0f} / {before:.0f} ms; the libraries take {floor:.0f})"
    name = f"import, open, send and exit / {revision}"
    return [Result(name, value, "at most 0.5", ours <= before / 2)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--revision", help="compare a program's start with this one instead")
    options = parser.parse_args()
    revision, rounds = options.revision, options.rounds
    print_table(compare(revision, rounds) if revision else measure(rounds))
