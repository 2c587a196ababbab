"""Single durable sends of 64 connections, beside the two brokers in Go whose contracts ours keeps.

    python -m bench.brokers [--mqlite URL] [--blockqueue URL] [--rounds 5] [--seconds 2]

Needs wrk. Start them on this machine, on new SQLite files and without authentication. BlockQueue is
asked for its async publish, which answers before anything is written; ours commits, at the level OFF.
That matches SQLite's NORMAL, so give that to mqlite in Go.
"""

from __future__ import annotations

import argparse
import json
from functools import partial
from urllib.request import Request, urlopen

import mqlite
from bench.client import TASKS, broker
from bench.harness import print_table, side_by_side
from bench.http_send import with_wrk
from bench.rest import ASKED


def create_queue(url: str) -> None:
    with mqlite.connect(url) as client:
        client.create_queue("bench")


def create_topic(url: str) -> None:
    topic = json.dumps({"name": "bench-topic", "subscribers": [{"name": "worker"}]}).encode()
    urlopen(Request(f"{url}/v1/topics", topic, {"Content-Type": "application/json"})).close()


def rate(url: str, request: str, seconds: float) -> float:
    """What is refused does not count."""
    path, body = ASKED[request]
    load = with_wrk(url, seconds, TASKS, path=path, body=body)
    return load.rate - load.failed / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mqlite", metavar="URL")
    parser.add_argument("--blockqueue", metavar="URL")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    given = parser.parse_args()
    results = []
    with broker(MQLITE_SYNC="OFF") as (own, _):
        ours = partial(rate, own, "Send", given.seconds)
        for name, url, prepare, request, least in (
            ("Send, beside that of mqlite in Go", given.mqlite, create_queue, "Send", 6.0),
            ("Send, beside BlockQueue's publish", given.blockqueue, create_topic, "publish", 1.0),
        ):
            if url:
                prepare(url)
                theirs = partial(rate, url, request, given.seconds)
                results.append(side_by_side(name, theirs, ours, given.rounds, least=least))
    print_table(results)


if __name__ == "__main__":
    main()
