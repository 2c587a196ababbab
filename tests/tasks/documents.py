"""The service of docs/incidents.md."""

import logging
import time
from pathlib import Path

import mqlite

app = mqlite.App(keep_logs=True, retries=0)


@app.task(name="page", limit=mqlite.limit("api", concurrency=1))
def page(number: int) -> int:
    assert not Path("bad deploy").exists()
    return number


@app.task(name="throttled", limit=mqlite.limit("other api", concurrency=1))
def throttled() -> None:
    mqlite.current_task().pause_limit("1h")
    raise mqlite.Snooze("1ms")


@app.task(name="document")
def document(language: str, /) -> list:
    task = mqlite.current_task()
    logging.getLogger("documents").warning("splitting")
    pages = task.gather("pages", [page.job(1), page.job(2)])
    return [pages, task.wait_signal("approved"), {"de": "German"}[language]]


@app.task(name="export")
def export() -> None:
    Path("exporting").touch()
    while not mqlite.current_task().canceled:
        time.sleep(0.05)


@app.task(name="report", cron="0 0 29 2 *")
def report() -> None:
    Path("report").touch()
