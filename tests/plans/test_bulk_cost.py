"""Bulk actions and maintenance cost in proportion to their size, in short transactions.

The tests count the steps of SQLite's virtual machine, and what each transaction changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

import mqlite
from mqlite import testing
from mqlite.engine.state import chunks

pytestmark = pytest.mark.slow

Prepare = Callable[[mqlite.Embedded, int], object]
Act = Callable[[mqlite.Embedded], object]
MEGABYTE = bytes(1_000_000)


@dataclass
class Cost:
    steps: int = 0
    transactions: list[dict[str, int]] = field(default_factory=list)
    """How many payloads and dependencies each one has deleted."""


@contextmanager
def measured(mq: mqlite.Embedded) -> Iterator[Cost]:
    connection, cost = mq.core.store._connection, Cost()

    def step() -> None:
        cost.steps += 100

    def trace(sql: str) -> None:
        if sql.startswith("BEGIN"):
            cost.transactions.append({"payloads": 0, "dependencies": 0})

    def deleted(table: str) -> None:
        cost.transactions[-1][table] += 1

    connection.create_function("deleted", 1, deleted)
    for table in ("payloads", "dependencies"):
        connection.execute(
            f"CREATE TEMP TRIGGER count_{table} AFTER DELETE ON mqlite_{table}"
            f" BEGIN SELECT deleted('{table}'); END"
        )
    connection.set_progress_handler(step, 100)
    connection.set_trace_callback(trace)
    yield cost


def cost_of(prepare: Prepare, act: Act, size: int) -> Cost:
    with testing.open_memory() as mq:
        mq.create_queue("q", dlq_max_age="1d")
        mq.create_queue("other")
        prepare(mq, size)
        with measured(mq) as cost:
            act(mq)
        return cost


def claim_all(mq: mqlite.Embedded, queue: str = "q") -> Iterator[list[mqlite.Message]]:
    while messages := mq.receive(queue, max_messages=250):
        yield messages


def queued(mq: mqlite.Embedded, size: int, **options: object) -> None:
    mq.enqueue_batch([mqlite.job("q", **options) for _ in range(size)])


def completed(mq: mqlite.Embedded, size: int) -> None:
    queued(mq, size)
    for messages in claim_all(mq):
        mq.complete_batch("q", messages)


def dead(mq: mqlite.Embedded, size: int) -> None:
    queued(mq, size, ttl=1)
    testing.later(mq, 1)


def running(mq: mqlite.Embedded, size: int) -> None:
    queued(mq, size)
    assert sum(map(len, claim_all(mq))) == size


def queues(mq: mqlite.Embedded, size: int) -> None:
    """One queue for every ten of the size."""
    for number in range(size // 10):
        mq.create_queue(f"q{number}", retain_completed="1h")
        mq.enqueue_batch([mqlite.job(f"q{number}", ttl="1h") for _ in range(2)])
        mq.receive(f"q{number}")[0].complete()


def large(mq: mqlite.Embedded, size: int, **options: object) -> None:
    for _ in range(size):
        mq.enqueue("q", MEGABYTE, **options)


def large_and_dead(mq: mqlite.Embedded, size: int) -> None:
    large(mq, size, ttl=1)
    testing.later(mq, 1)


def large_and_expiring(mq: mqlite.Embedded, size: int) -> None:
    mq.create_queue("q", dead_letter_on_expire=False)
    large(mq, size, ttl=1)


def large_and_retained(mq: mqlite.Embedded, size: int) -> None:
    mq.create_queue("q", retain_completed="1h")
    large(mq, size)
    for messages in claim_all(mq):
        mq.complete_batch("q", messages)


def dependent(mq: mqlite.Embedded, size: int) -> None:
    """Two steps of `size` jobs each, all completed."""
    mq.enqueue_batch(mqlite.chain(*([mqlite.job("q") for _ in range(size)] for _ in range(2))))
    for messages in claim_all(mq):
        mq.complete_batch("q", messages)


def retention(mq: mqlite.Embedded) -> None:
    testing.later(mq, "100d")


def delete_queue(mq: mqlite.Embedded) -> None:
    mq.delete_queue("q", discard_messages=True)
    mq.maintain()


GROWTH: dict[str, tuple[Prepare, Act]] = {
    "cancel": (queued, lambda mq: mq.cancel_matching(queue="q")),
    "cancel in many queues": (queues, lambda mq: mq.cancel_matching(state="queued")),
    "retry": (dead, lambda mq: mq.retry_matching(error="TTL")),
    "delete dead letters": (dead, lambda mq: mq.delete_matching(state="failed")),
    "delete completed jobs": (completed, lambda mq: mq.delete_matching(state="completed")),
    "redrive": (dead, lambda mq: mq.redrive("q", target="other")),
    "purge": (dead, lambda mq: mq.purge("q")),
    "delete a queue": (queued, delete_queue),
    "expire leases": (running, lambda mq: testing.later(mq, "1h")),
    "retain dead letters": (dead, retention),
    "retain completed jobs": (completed, retention),
    "maintain many queues": (queues, retention),
}
LARGE: dict[str, tuple[Prepare, Act]] = {
    "cancel": (large, lambda mq: mq.cancel_matching(queue="q")),
    "retention": (large_and_dead, retention),
    "purge": (large_and_dead, lambda mq: mq.purge("q")),
    "delete a queue": (large, delete_queue),
    "expiry": (large_and_expiring, retention),
    "retained messages": (large_and_retained, retention),
}
DEPENDENT: dict[str, Act] = {
    "retention": retention,
    "delete": lambda mq: mq.delete_matching(state="completed"),
}


@pytest.mark.parametrize("case", GROWTH)
def test_ten_times_the_size_costs_about_ten_times_as_much(case: str) -> None:
    few, many = (cost_of(*GROWTH[case], size).steps for size in (400, 4000))
    assert 5 * few <= many <= 13 * few


@pytest.mark.parametrize("case", LARGE)
def test_a_transaction_deletes_a_bounded_amount_of_large_bodies(case: str) -> None:
    deleted = [each["payloads"] for each in cost_of(*LARGE[case], 50).transactions]
    assert sum(deleted) == 50
    assert max(deleted) * len(MEGABYTE) <= chunks.MAX_CHUNK_BYTES


@pytest.mark.parametrize("case", DEPENDENT)
def test_a_transaction_deletes_a_bounded_number_of_dependencies(case: str) -> None:
    cost = cost_of(dependent, DEPENDENT[case], 100)
    deleted = [each["dependencies"] for each in cost.transactions]
    assert sum(deleted) == 100 * 100
    assert max(deleted) <= chunks.MAX_RELATED_ROWS
