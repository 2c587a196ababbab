"""The queue in a program beside a bare `sqlite3` loop of the same statements and commits.

The bare loop runs on a file of the same schema with the same settings, checkpoints at the
same size of the log, and is compared with the queue's own trace before anything is measured.
"""

from __future__ import annotations

import argparse
import json
import re
import secrets
import sqlite3
import statistics
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import mqlite
from bench.harness import Result, print_table, queue_on_disk, ratio_of_rates, seconds_each
from mqlite.clock import SystemClock
from mqlite.engine.columns import sender_column_values
from mqlite.engine.messages import settle_batch
from mqlite.engine.messages.claim_sql import LEASE_BATCH, LEASE_ONE, SELECT_LEASED_BATCH
from mqlite.engine.messages.insertion import INSERT_MESSAGES_PREFIX, UNGROUPED_PLACEHOLDERS
from mqlite.engine.messages.settle import COMPLETE
from mqlite.engine.state.receipts import INSERT_RECEIPT
from mqlite.stores.sqlite.connection import LOG_LIMIT_BYTES
from mqlite.stores.sqlite.maintenance.checkpoints import CHECKPOINT_BYTES
from mqlite.types.limits import MAX_RESPONSE_BYTES
from mqlite.types.messages import OutMessage

BODY = b"x" * 256
INSERT_ONE = INSERT_MESSAGES_PREFIX.text + UNGROUPED_PLACEHOLDERS
INSERT_64 = INSERT_MESSAGES_PREFIX.text + ", ".join([UNGROUPED_PLACEHOLDERS] * 64)
THREADS = 4
NOW = 1_700_000_000_000
LATER = NOW * 2
ROW = (
    1,
    "active",
    0,
    NOW,
    NOW,
    0,
    0,
    *sender_column_values(OutMessage(body=BODY), (None, "", BODY)),
)


class Bare:
    """What a program would write by hand: no queue, the same statements."""

    def __init__(self, path: Path) -> None:
        self.connection = sqlite3.connect(path, isolation_level=None)
        page_size = self.connection.execute("PRAGMA page_size").fetchone()[0]
        for setting in (
            "synchronous = NORMAL",
            "temp_store = MEMORY",
            "foreign_keys = ON",
            "secure_delete = FAST",
            f"journal_size_limit = {LOG_LIMIT_BYTES}",
            f"wal_autocheckpoint = {CHECKPOINT_BYTES // page_size}",
        ):
            self.connection.execute(f"PRAGMA {setting}").fetchall()
        self._cursor = self.connection.cursor()

    def send(self, times: int) -> None:
        execute = self._cursor.execute
        for _ in range(times):
            execute(INSERT_ONE, ROW)

    def receive_and_complete(self, times: int) -> None:
        execute, fetchall = self._cursor.execute, self._cursor.fetchall
        for _ in range(times):
            execute("BEGIN IMMEDIATE")
            execute(LEASE_ONE.text, (LATER, secrets.token_hex(16), 1, NOW))
            row = fetchall()[0]
            execute("COMMIT")
            execute("BEGIN IMMEDIATE")
            execute(COMPLETE.text, (row[0], 1, row[6], NOW))
            assert self._cursor.rowcount == 1
            execute(INSERT_RECEIPT.text, (row[0], secrets.token_bytes(16), LATER))
            execute("COMMIT")

    def send_batch(self, times: int) -> None:
        for _ in range(times):
            self._cursor.execute(INSERT_64, ROW * 64)

    def drain_batch(self, times: int) -> None:
        execute = self._cursor.execute
        for _ in range(times):
            execute("BEGIN IMMEDIATE")
            prefix = secrets.token_hex(12)
            execute(LEASE_BATCH.text, (LATER, prefix, 1, NOW, 100, MAX_RESPONSE_BYTES))
            rows = execute(SELECT_LEASED_BATCH.text, (1, LATER, prefix)).fetchall()
            execute("COMMIT")
            held = json.dumps({row[0]: row[6] for row in rows})
            execute("BEGIN IMMEDIATE")
            execute(settle_batch.INSERT_COMPLETION_RECEIPTS.text, (NOW, held, 1))
            execute(settle_batch.DELETE_SIMPLE_MESSAGES.text, (held, 1, NOW))
            execute("COMMIT")


class Queue:
    def __init__(self, mq: mqlite.Embedded) -> None:
        self._mq = mq

    def send(self, times: int) -> None:
        for _ in range(times):
            self._mq.send("q", BODY)

    def receive_and_complete(self, times: int) -> None:
        for _ in range(times):
            (message,) = self._mq.receive("q")
            message.complete()

    def send_batch(self, times: int) -> None:
        batch = [BODY] * 64
        for _ in range(times):
            self._mq.send_batch("q", batch)

    def drain_batch(self, times: int) -> None:
        for _ in range(times):
            self._mq.complete_batch("q", self._mq.receive("q", max_messages=100))


@contextmanager
def bare_on_disk() -> Iterator[Bare]:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "mq.db"
        with mqlite.open(str(path), synchronous="OFF") as mq:
            mq.create_queue("q")
        yield Bare(path)


@contextmanager
def busy_thread() -> Iterator[None]:
    """Python code that never waits, beside the measured one."""
    stop = False

    def spin() -> None:
        while not stop:
            pass

    thread = threading.Thread(target=spin)
    thread.start()
    try:
        yield
    finally:
        stop = True
        thread.join()


def statements(connection: sqlite3.Connection, work: Callable[[int], None]) -> list[str]:
    """What `work` executes, without the values."""
    traced: list[str] = []
    connection.set_trace_callback(traced.append)
    work(1)
    connection.set_trace_callback(None)
    literals = r"x?'[^']*'|\bNULL\b|-?\b\d+\b"
    plain = [re.sub(r"\s+", " ", re.sub(literals, "?", sql)).strip() for sql in traced]
    # The queue's INSERT also checks that no queue has changed, which a bare loop need not do.
    plain = [
        re.sub(r"SELECT \* FROM \((VALUES .*)\) WHERE coalesce.*", r"\1", sql) for sql in plain
    ]
    return [re.sub(r"\) SELECT (.*) WHERE coalesce.*", r") VALUES (\1)", sql) for sql in plain]


def check_fair() -> None:
    """Both ways execute the same statements, in the same transactions. (With a clock of its
    own the queue does nothing in the background.)"""
    with bare_on_disk() as bare, queue_on_disk(SystemClock()) as (mq, _):
        queue = Queue(mq)
        mq.maintain()
        bare.send(2), queue.send(2)
        for name in ("send", "receive_and_complete", "send_batch", "drain_batch"):
            ours = statements(mq.core.store._connection, getattr(queue, name))
            theirs = statements(bare.connection, getattr(bare, name))
            assert ours == theirs, f"{name} executes {ours}, but the bare loop {theirs}"


def measure(scale: float = 1.0, label: str = "") -> list[Result]:
    check_fair()
    with bare_on_disk() as bare, queue_on_disk() as (mq, _):
        queue = Queue(mq)
        sends = max(int(1500 * scale), 20)
        bare.send(sends), queue.send(sends)
        return [
            ratio_of_rates(f"send{label}", bare.send, queue.send, times=sends, least=0.8),
            ratio_of_rates(
                f"receive and complete{label}",
                bare.receive_and_complete,
                queue.receive_and_complete,
                times=max(int(1000 * scale), 20),
                least=0.8,
            ),
            ratio_of_rates(
                f"send_batch of 64{label}",
                bare.send_batch,
                queue.send_batch,
                times=max(int(50 * scale), 5),
                least=0.5,
            ),
            ratio_of_rates(
                f"receive 100 and complete them{label}",
                bare.drain_batch,
                queue.drain_batch,
                times=max(int(30 * scale), 3),
                least=0.5,
            ),
        ]


def from_threads() -> Result:
    """Several threads that send, beside one."""
    with queue_on_disk() as (mq, _):
        queue = Queue(mq)

        def together(times: int) -> None:
            with ThreadPoolExecutor(THREADS) as threads:
                list(threads.map(queue.send, [times // THREADS] * THREADS))

        pairs = [(seconds_each(queue.send, 2000), seconds_each(together, 2000)) for _ in range(9)]
        one, several = (statistics.median(times) for times in zip(*pairs, strict=True))
        return Result(
            f"send, {THREADS} threads together beside one",
            f"{one / several:.2f} ({1 / one:,.0f}/s alone, {1 / several:,.0f}/s)",
            "at least 1.0",
            several <= one,
        )


def main() -> None:
    print_table([*measure(), from_threads()])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--busy", action="store_true", help="beside a thread that never waits")
    if parser.parse_args().busy:
        with busy_thread():
            print_table(measure(0.01, ", beside a CPU-bound thread"))
    else:
        main()
