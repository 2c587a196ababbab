"""A service that runs unchanged on the previous release and on this version. As a program it is the
web process: it enqueues orders until its standard input ends, and prints the number of each."""

import os
import sqlite3
import sys
import threading
import time
from contextlib import closing

import mqlite

DATABASE = os.environ["SERVICE_DATABASE"]
SERVER, _, SCHEMA = DATABASE.partition("&schema=")
app = mqlite.App()


def record(event):
    with open("journal", "a") as journal:
        journal.write(f"{event}\n")


@app.task(name="limited", limit=1)
def limited(order: str) -> str:
    record(f"enter {order}")
    time.sleep(0.005)
    record(f"leave {order}")
    return order


@app.task(name="ship")
def ship(order: str) -> list:
    record(f"ship {order}")
    return mqlite.current_task().inputs()


@app.task(name="double")
def double(number: int) -> int:
    return number * 2


@app.task(name="approval")
def approval(order: str) -> list:
    task = mqlite.current_task()
    task.step("charge", record, f"charge {order}")
    return [task.gather("parts", [double.job(1), double.job(2)]), task.wait_signal("approved")]


def enqueue(order):
    first = limited.using(properties={"tenant": order}).job(order)
    app.enqueue_batch(mqlite.chain(first, ship.using(id=f"ship-{order}").job(order)))
    double.using(id=f"later-{order}", delay="1h").enqueue(0)
    if DATABASE.startswith("http"):  # A transaction on libSQL cannot be joined.
        approval.using(id=f"approval-{order}").enqueue(order)
        return
    if SCHEMA:
        import psycopg

        connection = psycopg.connect(SERVER)
    else:
        connection = sqlite3.connect(DATABASE)
        mqlite.configure(connection)
    with closing(connection), connection:
        approval.using(id=f"approval-{order}", on=connection).enqueue(order)


if __name__ == "__main__":
    reader = threading.Thread(target=sys.stdin.read, daemon=True)
    reader.start()
    while reader.is_alive():
        order = os.urandom(6).hex()
        enqueue(order)
        print(order, flush=True)
        reader.join(0.1)
    app.close()
