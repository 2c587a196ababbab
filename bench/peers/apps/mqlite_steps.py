"""The flows of `bench.peers.steps` and `bench.peers.streams` on mqlite."""

import threading
import time

import mqlite
from bench.peers.apps import URL


def nothing(number: int) -> int:
    return number


def flow(steps: int) -> None:
    task = mqlite.current_task()
    for number in range(steps):
        task.step(f"step {number}", nothing, number)


def wait() -> None:
    mqlite.current_task().wait_signal("approved", timeout="3d")


def stream(count: int, interval_s: float) -> None:
    task, began = mqlite.current_task(), time.monotonic()
    for number in range(count):
        time.sleep(max(began + number * interval_s - time.monotonic(), 0))
        task.emit({"text": f"token {number}"})


app: mqlite.App


def start(concurrency: int) -> None:
    global app
    app = mqlite.App(URL, concurrency=concurrency)
    app.task(flow, name="flow")
    app.task(wait, name="wait")
    app.task(stream, name="stream")
    app.prepare()
    threading.Thread(target=app.run, kwargs={"handle_signals": False}, daemon=True).start()


def run_flows(count: int, steps: int) -> None:
    for job in [app.tasks["flow"].enqueue(steps) for _ in range(count)]:
        job.result()


def add_waiting(count: int) -> None:
    *_, last = app.enqueue_batch(app.tasks["wait"].job() for _ in range(count))
    while last.status().state != "scheduled":
        time.sleep(0.01)


async def start_stream(count: int, interval_s: float) -> str:
    """A stream without events stays open."""
    job = app.tasks["stream"].aenqueue(count, interval_s) if count else app.tasks["wait"].aenqueue()
    return (await job).id


async def read_stream(job_id: str) -> int:
    return len([event async for event in app.get_job(job_id).aevents()])
