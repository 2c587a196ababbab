"""The hot paths of this checkout beside those of another revision, in turns.

    python -m bench.revisions REVISION [--rounds 5]

Needs git and wrk. Each revision runs in processes of its own, on files of its own (without flushes).
"""

from __future__ import annotations

import argparse
import compileall
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import mqlite
from bench.broker_process import broker
from bench.harness import Result, print_table
from bench.http_send import TOKEN, with_wrk
from bench.one_connection import drain

ROOT = Path(__file__).parents[1]
TURNS = 10
"""Of the programs, in each round: short ones meet the same neighbours."""
PROGRAM = """
import json, os, sys, tempfile, time, mqlite

def timed(name, work, items):
    began = time.perf_counter()
    results = [work(item) for item in items]
    rates[name] = len(items) / (time.perf_counter() - began)
    return results

def batch(size):
    mq.complete_batch("q", mq.receive("q", max_messages=size))

level = os.environ["MQLITE_SYNC"]
with tempfile.TemporaryDirectory() as folder, mqlite.open(folder + "/mq.db", synchronous=level) as mq:
    mq.create_queue("q")
    bodies, rates = [b"x" * 200] * 100, {}
    for _ in sys.stdin:
        timed("send", lambda body: mq.send("q", body), bodies)
        received = timed("receive", mq.receive, ["q"] * len(bodies))
        timed("complete", lambda found: found[0].complete(), received)
        timed("send_batch of 100", lambda many: mq.send_batch("q", many), [bodies] * 3)
        timed("receive 100 and complete them", batch, [100] * 3)
        print(json.dumps(rates), flush=True)
"""
"""Uses nothing that an old revision lacks. Answers each line with calls a second."""

Turn = Callable[[], dict[str, float]]


def without_flushes(source: Path) -> dict[str, str]:
    """The variables that run this source on a file whose commits are not flushed. Up to 0.11, that
    level was called NORMAL, and OFF skipped the flushes of checkpoints too."""
    flushes_by_default = (source / "mqlite/stores/sqlite/write/flushing.py").exists()
    return {"PYTHONPATH": str(source), "MQLITE_SYNC": "OFF" if flushes_by_default else "NORMAL"}


@contextmanager
def program(source: Path, code: str = PROGRAM) -> Iterator[Turn]:
    with subprocess.Popen(
        [sys.executable, "-c", code],
        env=os.environ | without_flushes(source),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def turn() -> dict[str, float]:
            assert process.stdout is not None
            print(file=process.stdin, flush=True)
            return dict(json.loads(process.stdout.readline()))

        yield turn


@contextmanager
def served(source: Path) -> Iterator[Turn]:
    with broker(**without_flushes(source), MQLITE_TOKENS=TOKEN) as (url, _):
        with mqlite.connect(url, token=TOKEN) as client:
            client.create_queue("bench")
            key = client.create_key(mqlite.generate_key_id(), name="bench", permissions=["manage"])
        yield partial(loads, url, {"token": TOKEN, "access key": key.token})


def loads(url: str, tokens: dict[str, str]) -> dict[str, float]:
    found = {}
    for kind, token in tokens.items():
        found[f"Send, 64 connections, {kind}"] = with_wrk(url, 1, 64, token)
        found[f"Send, one connection, {kind}"] = with_wrk(url, 1, 1, token)
        found[f"Receive and Complete, one connection, {kind}"] = drain(url, 1, token)
    assert not any(load.failed for load in found.values())
    return {name: load.rate for name, load in found.items()}


def compare(theirs: Turn, ours: Turn, turns: int) -> Iterator[Result]:
    pairs = [(theirs(), ours()) for _ in range(turns)]
    for name in pairs[0][0]:
        before, now = (statistics.median(pair[side][name] for pair in pairs) for side in (0, 1))
        value = f"{now / before:.2f} ({now:,.0f}/s beside {before:,.0f}/s)"
        yield Result(name, value, "at least 1.0", now >= before)


@contextmanager
def source_of(revision: str) -> Iterator[Path]:
    """A folder for PYTHONPATH, with the package as of a revision."""
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", revision, "src"], cwd=ROOT)
        subprocess.run(["tar", "x"], input=archive, cwd=folder, check=True)
        compileall.compile_dir(folder, quiet=1)
        yield Path(folder, "src")


def measure(revision: str, rounds: int) -> list[Result]:
    results: list[Result] = []
    with source_of(revision) as source:
        for start, turns in ((program, rounds * TURNS), (served, rounds)):
            with ExitStack() as stack:
                theirs = stack.enter_context(start(source))
                results += compare(theirs, stack.enter_context(start(ROOT / "src")), turns)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    print_table(measure(arguments.revision, arguments.rounds))


if __name__ == "__main__":
    main()
