"""The event system of `bench.message_peers` next to many stored events, in turns with an empty database.

    python -m bench.stored_events [SIZE ...] [--only file|PostgreSQL] [--rounds 5] [--db PATH_OR_URL]

It needs uvloop and pydantic. PostgreSQL has its default planner settings. Storing 500,000 events takes
several minutes, so `--db` names a database that keeps them for the next run.
"""

from __future__ import annotations

import argparse
import secrets
import sqlite3
from collections import defaultdict
from contextlib import ExitStack, closing

import mqlite
from bench.harness import median_and_range
from bench.message_peers.clients import BODY_BYTES
from bench.message_peers.measures import CUSTOMERS, MEASURES, run
from bench.message_peers.servers import SIDES

KINDS = ("events", "event_batches")
SUBSCRIBERS = ("billing", "mail", "analytics")
STEP = 1000


def store_events(url: str, total: int) -> None:
    """Publishes keyed events, and completes their three deliveries."""
    with mqlite.open(url, synchronous="NORMAL" if "://" in url else "OFF") as mq:
        mq.create_topic("orders", retain="7d")
        for name in SUBSCRIBERS:
            mq.subscribe("orders", name)
        newest = mq.peek("orders", newest_first=True, max_messages=1)
        for first in range(int(newest[0].body) + 1 if newest else 0, total, STEP):
            events = [
                mqlite.publication(
                    b"%0*d" % (BODY_BYTES, number),
                    subject="placed",
                    group_id=str(number % CUSTOMERS),
                    idempotency_key=str(number),
                )
                for number in range(first, first + STEP)
            ]
            mq.publish_batch("orders", events)
            for name in SUBSCRIBERS:
                while messages := mq.receive(name, max_messages=250):
                    mq.complete_batch(name, messages)


def age(url: str) -> tuple[int, int]:
    """Deletes the receipts and analyzes PostgreSQL, as the next half hour would. Returns the bytes in
    use before and after that."""
    if url.startswith("postgresql:"):
        import psycopg

        connection = psycopg.connect(url, autocommit=True)
        size = "SELECT pg_database_size(current_database())"
        commands = "TRUNCATE mqlite_receipts", "VACUUM ANALYZE", "CHECKPOINT"
    else:
        connection = sqlite3.connect(url, isolation_level=None)
        size = """SELECT (page_count - freelist_count) * page_size
                    FROM pragma_page_count, pragma_freelist_count, pragma_page_size"""
        commands = "DELETE FROM mqlite_receipts", "PRAGMA wal_checkpoint(TRUNCATE)"
    with closing(connection):
        [(before,)] = connection.execute(size)
        for command in commands:
            connection.execute(command)
        [(after,)] = connection.execute(size)
    return before, after


def compare(side: str, url: str, size: int, rounds: int) -> None:
    store_events(url, size)
    with_receipts, without = (each // size for each in age(url))
    print(f"{side}, {size:,} events: {without:,} bytes each, {with_receipts:,} with receipts")
    rates = defaultdict(list)
    for number in range(rounds):
        with ExitStack() as stack:
            empty = SIDES[side].start(stack)
            servers = [("empty", empty), ("grown", empty._replace(url=url))]
            for kind in KINDS:
                for name, server in servers[:: -1 if number % 2 else 1]:
                    rates[kind, name] += run(kind, server, 1, suffix=secrets.token_hex(4))
    for (kind, name), values in rates.items():
        print(f"| {MEASURES[kind].rows[0]}, {name} | {median_and_range(values, ',.0f')} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("sizes", nargs="*", type=int, default=[500_000], metavar="SIZE")
    parser.add_argument("--only", choices=("file", "PostgreSQL"))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--db", help="a throw-away database; it needs --only")
    options = parser.parse_args()
    if options.db and not options.only:
        parser.error("--db needs --only")
    for side in [options.only] if options.only else ["file", "PostgreSQL"]:
        with ExitStack() as stack:
            url = options.db or SIDES[side].start(stack).url
            for size in sorted(options.sizes):
                compare(side, url, size, options.rounds)


if __name__ == "__main__":
    main()
