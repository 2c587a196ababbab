"""The service of docs/incidents.md."""

import logging
import time
from pathlib import Path

import mqlite


def job_properties():
    running = mqlite.current_task().message
    return {"tenant": running and running.properties.get("tenant")}


app = mqlite.App(concurrency=4, keep_logs=True, retries=0, properties=job_properties)


@app.task(limit=mqlite.limit("api", concurrency=1))
def page(number: int, language: str) -> str:
    """Only the second page is slow, and has text to translate."""
    if number == 2:
        mqlite.current_task().wait_signal("scanned")
        return {"de": "German"}[language]
    assert not Path("bad deploy").exists()
    return f"picture for {language}"


@app.task(limit=mqlite.limit("other api", concurrency=1))
def throttled() -> None:
    mqlite.current_task().pause_limit("1h")
    raise mqlite.Snooze("1ms")


@app.task
def document(language: str, /) -> list:
    task = mqlite.current_task()
    logging.getLogger("documents").warning("splitting")
    pages = task.gather("pages", [page.job(1, language), page.job(2, language)])
    return [pages, task.wait_signal("approved"), language]


@app.task
def upload() -> None:
    """Enqueues one document before it is erased, and tries another afterwards."""
    document.enqueue("de")
    while not mqlite.current_task().canceled:
        time.sleep(0.05)
    time.sleep(0.5)  # A delete that does not wait for this job has returned by now.
    try:
        document.enqueue("de")
    except mqlite.LockLost:
        Path("refused").touch()


@app.task
def export() -> None:
    Path("exporting").touch()
    while not mqlite.current_task().canceled:
        time.sleep(0.05)


@app.task(cron="0 0 29 2 *")
def report() -> None:
    Path("report").touch()
