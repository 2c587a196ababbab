"""Tasks with steps, for real workers. FLOWS_QUEUE names their queue, and FLOWS_DATABASE the database
with the table `effects`, where there is one."""

import os
import sqlite3
import time
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import parse_qs

import mqlite
from mqlite import current_task
from tasks import refunds


@contextmanager
def transaction(database):
    if database.startswith("postgresql"):
        import psycopg

        server, _, schema = database.rpartition("&")
        [schema] = parse_qs(schema)["schema"]
        with psycopg.connect(server, options=f"-c search_path={schema}") as connection:
            yield connection
    else:
        with closing(sqlite3.connect(database, timeout=60)) as connection, connection:
            yield connection


def note(folder, text):
    with Path(folder, "notes").open("a") as file:
        file.write(f"{text}\n")


def make_app(location, database="", folder="."):
    app = mqlite.App(location, backoff="10ms", max_backoff="50ms")

    def charge(order: int) -> str:
        """Each call has another result, so the job's result shows which one was stored."""
        payment = os.urandom(4).hex()
        note(folder, f"charge {order} {payment}")
        return payment

    def book(connection, what: str) -> None:
        connection.execute(f"INSERT INTO effects VALUES ('{what}')")

    @app.task(name="converts", retries=0)
    def converts(crashes: bool) -> None:
        current_task().step("download", int)
        current_task().step("convert", os._exit if crashes else int, 3)

    @app.task(name="label", retries=1000)
    def label(order: int, parcel: int) -> str:
        return f"{order}/{parcel}"

    @app.task(name="fulfill", retries=1000)
    def fulfill(order: int) -> list:
        task = current_task()
        payment = task.step("charge", charge, order)
        note(folder, f"stored {order} {payment}")
        with transaction(database) as connection:
            task.using(on=connection).step("book", book, connection, f"book {order}")
        labels = task.gather("labels", [label.job(order, parcel) for parcel in range(2)])
        answer = task.wait_signal("approved", timeout="1h" if order % 2 else None)
        task.sleep("cool off", "20ms")
        for row in range(task.restore("row", 0), 3):
            with transaction(database) as connection:
                book(connection, f"row {order} {row}")
                task.checkpoint("row", row + 1, on=connection)
        return [payment, labels, answer]

    @app.task(name="echo", retries=0)
    async def echo(value):
        return await current_task().astep("echo", lambda: value)

    @app.task(name="passes_on", retries=0)
    def passes_on(value):
        task = current_task()
        with transaction(database) as connection:
            steps = task if location.startswith("http") else task.using(on=connection)
            stored = steps.step("read", lambda: value)
        return [stored, *task.gather("children", [echo.job(stored), echo.job("plain")])]

    @app.task(name="waits", retries=0, limit=1, timeout="1m")
    async def waits(order: int) -> list:
        task = current_task()
        await task.astep("charge", charge, order)
        labels = await task.agather("labels", [label.job(order, 0)])
        await task.asleep("cool off", "10ms")
        return [*labels, await task.await_signal("approved"), task.attempt]

    @app.task(name="loop", retries=0)
    def loop() -> int:
        task = current_task()
        row = task.restore("row", 0)
        while not Path(folder, "enough").exists():
            note(folder, row)
            task.checkpoint("row", row := row + 1)
            time.sleep(0.005)
        return row

    @app.task(name="warns")
    def warns() -> int:
        task = current_task()
        task.restore("rows")
        task.checkpoint("rows", (1, 2))
        return os.getpid()

    @app.task(name="blocks", retries=0)
    def blocks() -> str:
        return label.enqueue(0, 0).result()

    app.task(name="deliver", strict_steps=True)(refunds.deliver)
    return app


def __getattr__(name):
    """`mqlite worker tasks.flows:app` reads the environment only then."""
    if name != "app":
        raise AttributeError(name)
    globals()["app"] = app = make_app(os.environ["FLOWS_QUEUE"], os.environ["FLOWS_DATABASE"])
    return app
