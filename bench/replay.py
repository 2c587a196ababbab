"""What `retain` costs a publisher, next to one more subscription, and how fast a replay is.

python -m bench.replay [DATABASE_URL] [--events N]
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time

import mqlite

ROUNDS, PUBLISHES = 7, 300


def measure(mq: mqlite.MQ, events: int) -> None:
    setups = {"two": (2, None), "three": (3, None), "two and retain": (2, "1d")}
    seconds: dict[str, list[float]] = {topic: [] for topic in setups}
    for topic, (subscriptions, retain) in setups.items():
        mq.create_topic(topic, retain=retain)
        for number in range(subscriptions):
            mq.subscribe(topic, f"{topic} {number}")
    for _ in range(ROUNDS):
        for topic in setups:
            began = time.perf_counter()
            for number in range(PUBLISHES):
                mq.publish(topic, b"x" * 200, group_id=str(number % 50))
            seconds[topic].append(time.perf_counter() - began)
    for topic, times in seconds.items():
        ratios = [each / base for each, base in zip(times, seconds["two"], strict=True)]
        print(f"a publish to {topic}: {statistics.median(ratios):.2f}")

    mq.create_topic("long", retain="1d")
    batch = [mqlite.message(b"x" * 200, group_id=str(number)) for number in range(1000)]
    began = time.perf_counter()
    for _ in range(events // len(batch)):
        mq.send_batch("long", batch)
    filled = time.perf_counter()
    mq.subscribe("long", "late", since="1h")
    took = time.perf_counter() - filled
    print(
        f"a replay of {mq.stats('late').total:,}: {took:.1f} s, {took / (filled - began):.2f} of sending them"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "database", nargs="?", help="an empty database; a temporary file by default"
    )
    parser.add_argument("--events", type=int, default=100_000)
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        mqlite.open(arguments.database or f"{folder}/mq.db") as mq,
    ):
        measure(mq, arguments.events)


if __name__ == "__main__":
    main()
