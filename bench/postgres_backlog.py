"""What a claim costs on PostgreSQL behind a million rows that nobody can claim, and behind a transaction
that somebody has forgotten to end: `python -m bench.postgres_backlog [--snapshot]`."""

from __future__ import annotations

import argparse
import statistics
import time
from contextlib import ExitStack
from typing import Final

import psycopg

import mqlite
from bench.harness import Result, print_table
from support.cluster import Cluster

ROWS: Final = 1_000_000
PASSED: Final = (10_000, 100_000)
"""Messages that went through the queue since the forgotten transaction began."""
BATCH: Final = 250
_REST: Final = """enqueued_at, priority, message_id, correlation_id, reply_to, content_type, subject,
    body_size, properties, body)"""
_VALUES: Final = f"1, 0, 'm' || n, '', '', '', '', 64, '', 'x' FROM generate_series(1, {ROWS}) AS n"
_MESSAGES: Final = f"""
    INSERT INTO "{{schema}}".mqlite_messages (queue_id, state, head, line, sort_at, visible_at, ttl_ms,
        expires_at, {_REST}
    SELECT 1, {{what}}, 1, 1, 0, 0, {_VALUES}
"""
_FINISHED: Final = f"""
    INSERT INTO "{{schema}}".mqlite_finished (seq, queue_id, outcome, finished_at, delivery_count,
        failure_count, {_REST}
    SELECT n, 1, 'completed', 1, 1, 0, {_VALUES}
"""
FILLINGS: Final = {
    "finished": (_FINISHED, ""),
    "dead": (_MESSAGES, "'dead_lettered', 1, NULL"),
    "parked": (_MESSAGES, "'deferred', 1, NULL"),
    "waiting in a group": (_MESSAGES, "'active', CASE WHEN n = 1 THEN 1 ELSE 0 END, 'g'"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--snapshot", action="store_true", help="only the open transaction")
    fillings = {} if parser.parse_args().snapshot else FILLINGS
    with ExitStack() as stack:
        url = stack.enter_context(Cluster()).url

        def opened(schema: str) -> mqlite.Embedded:
            mq = stack.enter_context(mqlite.open(f"{url}&schema={schema}"))
            mq.create_queue("q", lock_duration="1h", max_delivery_count=1_000_000)
            return mq

        empty = opened("empty")
        results = []
        for number, (name, (sql, what)) in enumerate(fillings.items()):
            full = opened(f"full_{number}")
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute(sql.format(schema=f"full_{number}", what=what))
                connection.execute("VACUUM ANALYZE")
            if what.endswith("'g'"):
                full.receive("q")
            results.append(compared(f"{ROWS:,} rows {name}", empty, full))
        busy = opened("busy")
        report = stack.enter_context(psycopg.connect(url))
        report.execute("DECLARE report CURSOR FOR SELECT generate_series(1, 10)")
        passed = 0
        for number in PASSED:
            while passed < number:
                busy.send_batch("q", [b"x"] * BATCH)
                busy.complete_batch("q", busy.receive("q", max_messages=BATCH))
                passed += BATCH
            results.append(
                compared(f"{number:,} messages since an open transaction", empty, busy, 3)
            )
        report.rollback()
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("VACUUM")
        results.append(compared("the same after its end, and a vacuum", empty, busy))
        print_table(results)


def compared(name: str, empty: mqlite.Embedded, full: mqlite.Embedded, most: float = 1.5) -> Result:
    for mq in (empty, full):
        mq.send("q", b"free")
    pairs = [(claim_seconds(empty), claim_seconds(full)) for _ in range(7)]
    ratio = statistics.median(full for _, full in pairs) / statistics.median(e for e, _ in pairs)
    for mq in (empty, full):
        mq.complete_batch("q", mq.receive("q"))
    value = f"{ratio:.2f} of an empty table"
    return Result(f"claim behind {name}", value, f"at most {most}", ratio <= most)


def claim_seconds(mq: mqlite.Embedded, rounds: int = 100) -> float:
    """The median of claiming a message, which is given back."""
    taken = []
    for _ in range(rounds):
        started = time.perf_counter()
        [message] = mq.receive("q")
        taken.append(time.perf_counter() - started)
        message.release()
    return statistics.median(taken)


if __name__ == "__main__":
    main()
