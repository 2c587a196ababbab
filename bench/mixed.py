"""What each part of an app costs alone, and in a worker that serves the other parts too.

    python -m bench.mixed [--rounds 3] [--scale 1] [--stores file PostgreSQL] [app django celery]

One worker process drains a backlog. The cost is the processor time of the worker and the server for
each item, after a warm-up. The columns are:

- *Alone*: the program declares only this part.
- *Mixed*: it declares all parts, and only this one has work.
- The last row gives all parts their work at once, interleaved, and compares that with their sum.

The goal is a ratio of at most 1.5. No commit waits for the drive.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench import usage
from support import postgres

COMMON = """
import os, sys
PARTS, URL = os.environ["BENCH_PARTS"].split(), os.environ["BENCH_URL"]
done = os.open("done", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

def work(number: int) -> int:
    os.write(done, b".")
    return number

def flow(number: int) -> int:
    import mqlite
    return work(sum(mqlite.current_task().step(f"step {n}", int) for n in range(3)))

def read_orders():
    "Yields each slice of the backlog that a line asks for, such as `tasks=100 steps=10`."
    for line in sys.stdin:
        counts = {part: int(count) for part, count in (word.split("=") for word in line.split())}
        for turn in range(10):
            for part, count in counts.items():
                yield part, range(count * turn // 10, count * (turn + 1) // 10)
        print(flush=True)
"""
APP = """
import mqlite
app = mqlite.App(URL)
if {"tasks", "groups"} & {*PARTS}:
    plain = app.task(name="plain")(work)
if "steps" in PARTS:
    stepped = app.task(name="flow")(flow)
if "limit" in PARTS:
    limited = app.task(name="limited", limit=4)(work)
if "subscriber" in PARTS:
    @app.subscriber("orders", "billing", prefetch=256)
    def bill(number: int) -> None:
        work(number)

def job(part, number):
    if part == "groups":
        return plain.using(group_id=f"group {number % 10}").job(number)
    return (plain if part == "tasks" else stepped if part == "steps" else limited).job(number)

if __name__ == "__main__":
    app.prepare()
    for part, numbers in read_orders():
        if part == "subscriber":
            app.mq.publish_batch("orders", [str(number) for number in numbers])
        else:
            app.enqueue_batch(job(part, number) for number in numbers)
"""
SETTINGS = """
import os
from urllib.parse import parse_qsl, urlsplit
url = os.environ["BENCH_URL"]
SECRET_KEY = "bench"
INSTALLED_APPS = ["mqlite.integrations.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": url}}
options = {"ATTEMPTS": 3}
if query := dict(parse_qsl(urlsplit(url).query)):
    options["SCHEMA"] = query["schema"]
    DATABASES["default"] = {
        "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres",
        "HOST": query["host"], "CONN_MAX_AGE": None,
    }
TASKS = {"default": {"BACKEND": "mqlite.integrations.django.backend.MqliteBackend", "OPTIONS": options}}
"""
DJANGO = """
import django
if __name__ == "__main__":
    django.setup()
if django.VERSION >= (6,):
    from django.tasks import default_task_backend, task
else:
    from django_tasks import default_task_backend, task
from mqlite.integrations.django import job, task_options

@task
def tasks(number): return work(number)

@task
def steps(number): return flow(number)

@task
@task_options(limit=4)
def limit(number): return work(number)

if __name__ == "__main__":
    from django.core.management import call_command
    import program
    call_command("migrate", verbosity=0)
    for part, numbers in read_orders():
        calls = [job(getattr(program, part, program.tasks), number) for number in numbers]
        for number, call in zip(numbers, calls if part == "groups" else ()):
            call.message.group_id = f"group {number % 10}"
        default_task_backend.mq.enqueue_batch(calls)
"""
CELERY = """
from celery import Celery
from kombu import Queue
import mqlite.integrations.celery
url = f"mqlite+{URL}" if "://" in URL else f"mqlite+sqlite:///{URL}"
app = Celery("bench", broker=url, backend=url if "results" in PARTS else None)
app.conf.task_queues = [Queue(name) for name in {"mail" if p == "queue" else "celery" for p in PARTS}]
app.conf.task_default_queue = app.conf.task_queues[0].name
plain = app.task(name="plain", ignore_result=True)(work)
kept = app.task(name="kept")(work)

if __name__ == "__main__":
    for part, numbers in read_orders():
        for number in numbers:
            task = kept if part == "results" else plain
            task.apply_async((number,), queue="mail" if part == "queue" else "celery")
"""


class Program(NamedTuple):
    source: str
    worker: str
    counts: dict[str, int]


JOBS = {"tasks": 2000, "steps": 200, "limit": 300, "groups": 500}
PROGRAMS = {
    "app": Program(APP, "mqlite worker program:app --log-level error", JOBS | {"subscriber": 4000}),
    "django": Program(DJANGO, "django mqlite_worker --log-level error", dict.fromkeys(JOBS, 200)),
    "celery": Program(
        CELERY,
        "celery -q -A program worker -l error -c 1",
        {"tasks": 400, "results": 200, "queue": 400},
    ),
}
WARM_UP = 20


def measure(
    program: Program, store: str, declared: Sequence[str], backlogs: Sequence[dict[str, int]]
) -> list[float]:
    """Returns the processor seconds that one worker needs for each of the backlogs."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "program.py").write_text(COMMON + program.source)
        (folder / "settings.py").write_text(SETTINGS)
        is_file = store == "file"
        environment = os.environ | {
            "BENCH_URL": str(folder / "mq.db") if is_file else postgres.fresh_schema(),
            "BENCH_PARTS": " ".join(declared),
            "DJANGO_SETTINGS_MODULE": "settings",
            "MQLITE_SYNC": "OFF",
            "PYTHONWARNINGS": "ignore",
            "C_FORCE_ROOT": "1",
        }
        server = (
            [] if is_file else [int((postgres.folder() / "postmaster.pid").read_text().split()[0])]
        )
        options = {"cwd": folder, "env": environment, "stdout": subprocess.PIPE, "text": True}
        producer = subprocess.Popen(
            [sys.executable, "program.py"], stdin=subprocess.PIPE, **options
        )
        total = 0

        def enqueue(backlog: dict[str, int]) -> None:
            nonlocal total
            total += sum(backlog.values())
            print(
                *(f"{p}={count}" for p, count in backlog.items()), file=producer.stdin, flush=True
            )
            if not producer.stdout.readline():
                raise RuntimeError("the producer has failed")

        def wait_until_done() -> None:
            while (folder / "done").stat().st_size < total:
                if worker.poll() is not None:
                    raise RuntimeError("the worker has failed")
                time.sleep(0.02)
            time.sleep(0.1)

        enqueue(dict.fromkeys(declared, WARM_UP))
        worker = subprocess.Popen([sys.executable, "-m", *program.worker.split()], **options)
        try:
            wait_until_done()
            costs = []
            for backlog in backlogs:
                family = usage.family([worker.pid])
                time.sleep(0.2)
                for process in family:  # The worker must meet a whole backlog.
                    process.suspend()
                enqueue(backlog)
                before = usage.cpu_seconds([worker.pid, *server])
                for process in family:
                    process.resume()
                wait_until_done()
                costs.append(usage.cpu_seconds([worker.pid, *server]) - before)
            return costs
        finally:
            usage.kill([worker.pid, producer.pid])
            producer.communicate()
            worker.communicate()


def compare(name: str, store: str, rounds: int, scale: float) -> None:
    program = PROGRAMS[name]
    counts = {part: max(int(count * scale), 10) for part, count in program.counts.items()}
    singles = [{part: count} for part, count in counts.items()]
    samples = []
    for _ in range(rounds):
        alone = [measure(program, store, [*each], [each])[0] for each in singles]
        samples.append(
            [*alone, sum(alone), *measure(program, store, [*counts], [*singles, counts])]
        )
    medians = [statistics.median(column) for column in zip(*samples, strict=True)]
    rows = counts | {"all at once": sum(counts.values())}
    for index, (part, count) in enumerate(rows.items()):
        alone_us, mixed_us = (1e6 * medians[index + offset] / count for offset in (0, len(rows)))
        cells = f"{alone_us:,.0f} | {mixed_us:,.0f} | {mixed_us / alone_us:.2f}"
        print(f"| {name}, {store} | {part} | {cells} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("programs", nargs="*", help=", ".join(PROGRAMS))
    parser.add_argument("--stores", nargs="+", default=["file", "PostgreSQL"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1)
    options = parser.parse_args()
    print("| Program | Part | Alone, µs | Mixed, µs | Ratio |\n|---|---|---|---|---|")
    for name in options.programs or PROGRAMS:
        for store in options.stores:
            compare(name, store, options.rounds, options.scale)


if __name__ == "__main__":
    main()
