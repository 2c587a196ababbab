"""`/v1` beside mqlite's own contract, and beside bare statements.

    python -m bench.rest [--rounds 5] [--seconds 2] [--connections 64]

Single messages are sent and published, in turns, to one broker.
Claims of 100 and their acknowledgement run in the program, beside the same statements without a queue;
single claims beside a million of all that is retained, and without.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sqlite3
import statistics
import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Final

import mqlite
from bench.harness import Result, print_table, ratio_of_rates
from bench.http_send import BODY, PATH, Load, process, with_asyncio, with_wrk
from bench.in_process import LATER, NOW, Bare
from mqlite.broker.rest.topics import queue_config_from_options
from mqlite.engine.admin import topics
from mqlite.engine.messages import claim_sql, deliveries
from mqlite.engine.messages.deliveries import SettlementItem
from mqlite.engine.state import finished, removal
from mqlite.requests.publishing import Publish
from mqlite.types.limits import MAX_RESPONSE_BYTES
from mqlite.types.messages import MessageData, Publication
from mqlite.wire.blockqueue.inputs import SubscriberOptions

BATCH: Final = 100
_MESSAGE_ID: Final = MessageData.__struct_fields__.index("message_id")
MESSAGE: Final = json.dumps({"message": "x" * 200}).encode()
ASKED: Final = {
    "Send": (PATH, BODY),
    "publish": ("/v1/topics/bench-topic/messages", MESSAGE),
}
LEAST: Final = {"publish": 0.8}
_NUMBERS: Final = """
    WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 1000000)
"""
RETAINED: Final = (
    """INSERT INTO mqlite_finished
       SELECT 1000000000 + n, 1, 'completed', :now, hex(randomblob(16)), 1, 0, :now, 0, NULL,
              lower(hex(randomblob(18))), '', '', '', '', 200, NULL, '', zeroblob(200), :now, '', 0, 0
         FROM numbers""",
    """INSERT INTO mqlite_failures (id, seq, failure_count, delivery_count, failed_at, error)
       SELECT 1000 + n, n / 10, 1, 1, :now, 'why' FROM numbers""",
    """INSERT INTO mqlite_runs
       SELECT 1000 + n, 1, n, 'completed', lower(hex(randomblob(18))), :now, :now, ''
         FROM numbers""",
)


def over_http(rounds: int, seconds: float, connections: int) -> list[Result]:
    """Rates beside that of Send, on the same broker."""
    load = with_wrk if shutil.which("wrk") else with_asyncio
    loads: dict[str, list[Load]] = {name: [] for name in ASKED}
    with tempfile.TemporaryDirectory() as where:
        database = str(Path(where) / "mq.db")
        with mqlite.open(database, synchronous="OFF") as mq:
            _found(mq)
        with process("--serve", "broker", "--db", database) as url:
            for _ in range(rounds):
                for name, (path, body) in ASKED.items():
                    loads[name].append(load(url, seconds, connections, path=path, body=body))
    assert not any(one.failed for found in loads.values() for one in found)
    rates = {name: statistics.median(one.rate for one in found) for name, found in loads.items()}
    # Round by round: what else the machine does changes more slowly than that.
    ratios = {
        name: statistics.median(
            one.rate / send.rate for one, send in zip(loads[name], loads["Send"], strict=True)
        )
        for name in LEAST
    }
    return [
        Result(
            f"{name}, {connections} connections, beside Send",
            f"{ratios[name]:.2f} ({rates[name]:,.0f}/s, {rates['Send']:,.0f}/s)",
            f"at least {least}",
            ratios[name] >= least,
        )
        for name, least in LEAST.items()
    ]


def _found(mq: mqlite.MQ) -> None:
    config = queue_config_from_options(SubscriberOptions())
    mq.core.store.run(topics.create_with_subscribers("bench-topic", {"worker": config}))  # type: ignore[attr-defined]


def in_the_program() -> Result:
    """Claim 100 and acknowledge 100, beside a bare loop of the same statements and commits."""
    with ExitStack() as stack:
        where = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for name in ("ours.db", "bare.db"):
            with mqlite.open(where / name, synchronous="OFF") as mq:
                _found(mq)
                body = b"x" * 200
                for _ in range(15):
                    messages = [Publication(body=body) for _ in range(1000)]
                    mq.do(Publish(topic="bench-topic", messages=messages))
        mq = stack.enter_context(mqlite.open(where / "ours.db", synchronous="OFF"))
        bare = Bare(where / "bare.db").connection
        stack.callback(bare.close)
        store = mq.core.store

        def with_sqlite(times: int) -> None:
            for _ in range(times):
                bare.execute("BEGIN IMMEDIATE")
                prefix = token_hex(12)
                lease = (LATER, prefix, 1, NOW, BATCH, MAX_RESPONSE_BYTES)
                bare.execute(claim_sql.LEASE_BATCH.text, lease)
                select = claim_sql.SELECT_LEASED_BATCH.text
                claimed = bare.execute(select, (1, LATER, prefix)).fetchall()
                bare.execute("COMMIT")
                bare.execute("BEGIN IMMEDIATE")
                seqs = json.dumps([row[0] for row in claimed])
                ids = json.dumps([row[_MESSAGE_ID] for row in claimed])
                held = bare.execute(deliveries.SELECT_HELD.text, (ids, 1, NOW)).fetchall()
                assert len(held) == BATCH
                bare.execute(finished.RETAIN.text, ("completed", "", NOW, seqs))
                bare.execute(removal.DELETE_SEVERAL.text, (seqs,))
                bare.execute("COMMIT")

        def with_ours(times: int) -> None:
            for _ in range(times):
                claimed = store.run(deliveries.claim("bench-topic", "worker", BATCH))
                items = [SettlementItem(each.message_id, each.lock_token) for each in claimed]
                done = store.run(deliveries.acknowledge_batch("bench-topic", "worker", items))
                assert done == [None] * BATCH

        return ratio_of_rates(
            "claim 100, acknowledge 100, beside the bare statements",
            with_sqlite,
            with_ours,
            times=10,
            least=0.6,
        )


def behind_a_million() -> Result:
    """Claims beside a million retained deliveries, a million failures and a million runs."""
    with ExitStack() as stack:
        where = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        works = []
        for name in ("new.db", "full.db"):
            with mqlite.open(where / name, synchronous="OFF") as mq:
                _found(mq)
                mq.publish("bench-topic", b"x" * 200)
            if name == "full.db":
                with closing(sqlite3.connect(where / name)) as database, database:
                    for sql in RETAINED:
                        database.execute(_NUMBERS + sql, {"now": time.time_ns() // 1_000_000})
            mq = stack.enter_context(mqlite.open(where / name, synchronous="OFF"))
            works.append(partial(_claim_again, mq))
        return ratio_of_rates(
            "claims beside a million retained deliveries, failures and runs each, and without",
            *works,
            times=300,
            least=0.91,
        )


def _claim_again(mq: mqlite.Embedded, times: int) -> None:
    store = mq.core.store
    for _ in range(times):
        [claimed] = store.run(deliveries.claim("bench-topic", "worker", 1))
        held = ("bench-topic", "worker", claimed.message_id, claimed.lock_token)
        store.run(deliveries.snooze(*held, 0))


def measure() -> list[Result]:
    return [*over_http(3, 2, 64), in_the_program(), behind_a_million()]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--connections", type=int, default=64)
    arguments = parser.parse_args()
    print_table(
        [
            *over_http(arguments.rounds, arguments.seconds, arguments.connections),
            in_the_program(),
            behind_a_million(),
        ]
    )
