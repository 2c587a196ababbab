"""How long enqueues of 0.3.0 stall while this version migrates a database with a day of history:
`python -m bench.upgrade [--jobs 2000000]`."""

from __future__ import annotations

import argparse
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import psycopg

from bench.revisions import source_of
from support.cluster import Cluster

PREVIOUS_RELEASE: Final = "4b009b6c"
PRODUCER: Final = """
import sys, threading, time, mqlite
reader = threading.Thread(target=sys.stdin.read)
reader.start()
longest = failed = 0
with mqlite.open(sys.argv[1]) as mq:
    mq.create_queue("default")
    print(flush=True)
    while reader.is_alive():
        began = time.perf_counter()
        try:
            mq.enqueue("default", "x", subject="shop.mail")
        except mqlite.MqliteError:
            failed += 1
        longest = max(longest, time.perf_counter() - began)
        time.sleep(0.01)
print(f"longest enqueue {longest:.2f} s, {failed} failed")
"""
# Negative numbers leave the sequence of messages alone.
FILL: Final = """
    WITH RECURSIVE numbers (n) AS (SELECT -{jobs} UNION ALL SELECT n + 1 FROM numbers WHERE n < -1)
    INSERT INTO mqlite_jobs (seq, job_id, queue_id, queue_name, subject, priority, phase, unique_key, limit_key,
        concurrency, rate, per_ms, workflow, step, waiting_for, enqueued_at, retain_ms, forget_at, note)
    SELECT n, 'job' || (n + 100000000), 1, 'default', 'shop.tasks.task' || (n % 20), 0, 'completed', '', '',
           0, 0, 0, n, 0, 0, 1, 1, 9000000000000, '{padding}' FROM numbers
"""


def measure(url: str, connection: Any, jobs: int, previous: Path) -> str:
    old = os.environ | {"PYTHONPATH": str(previous)}
    migrate = [sys.executable, "-m", "mqlite", "migrate", "--db", url]
    subprocess.run(migrate, env=old, check=True, capture_output=True)
    with closing(connection):
        connection.execute(FILL.format(jobs=jobs, padding="x" * 200))
        connection.commit()
    command = [sys.executable, "-c", PRODUCER, url]
    with subprocess.Popen(
        command, env=old, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as producer:
        assert producer.stdout is not None
        producer.stdout.readline()
        began = time.perf_counter()
        subprocess.run(migrate, check=True, capture_output=True)
        seconds = time.perf_counter() - began
        return f"migrated in {seconds:.1f} s, {producer.communicate()[0].strip()}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=2_000_000)
    jobs = parser.parse_args().jobs
    with source_of(PREVIOUS_RELEASE) as previous:
        with tempfile.TemporaryDirectory() as folder:
            path = f"{folder}/mq.db"
            print("file:", measure(path, sqlite3.connect(path), jobs, previous))
        with Cluster() as server:
            print("PostgreSQL:", measure(server.url, psycopg.connect(server.url), jobs, previous))


if __name__ == "__main__":
    main()
