"""The tasks of `test_inspection.py`."""

import asyncio
import logging
import os
import time
from functools import partial

import mqlite

log = logging.getLogger("shop")


def make_app(location):
    if location.startswith("database "):  # An app takes a plain HTTP URL for a broker's.
        location = partial(mqlite.open, location.removeprefix("database "))
    app = mqlite.App(location, keep_logs=True, retries=0)

    @app.task(name="page", limit=mqlite.limit("api", rate=1, per="700ms"))
    def page(number: int) -> None:
        for line in range(400):
            log.info("page %d line %d", number, line)

    @app.task(name="document")
    def document() -> None:
        log.info("splitting")
        mqlite.current_task().gather("pages", [page.job(0), page.job(1)])
        log.info("joined")

    @app.task(name="poll")
    def poll() -> None:
        log.info("not yet")
        raise mqlite.Snooze("1h")

    @app.task(name="crash")
    def crash() -> None:
        log.info("last words")
        os._exit(3)

    def hang() -> None:
        log.info("calling")
        time.sleep(600)

    app.task(hang, name="hang")
    app.task(hang, name="overrun", timeout="1s")

    @app.task(name="hang_async")
    async def hang_async() -> None:
        log.info("calling")
        await asyncio.sleep(600)

    return app


app = make_app(os.environ.get("INSPECTED_QUEUE", ":memory:"))
