"""What type checkers must say of tasks; they must find each line marked as an error, and no other."""

from typing import assert_type

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import mqlite

app = mqlite.App("jobs.db", retries=1)


@app.task
def bare(path: str, width: int = 100) -> int:
    return width


@app.task(retries=3, timeout="5m", retry_on=(OSError, KeyError))
async def fetch(url: str, *, delay: bool = False) -> bytes:
    return b""


async def calls() -> None:
    assert_type(bare("a"), int)
    assert_type(await fetch("u"), bytes)
    assert_type(bare.enqueue("a", width=1), mqlite.TaskJob[int])
    assert_type(bare.using(delay="1h").using(priority=1).enqueue("a").result("1s"), int)
    assert_type(fetch.enqueue("u", delay=True).result(), bytes)
    assert_type(await (await fetch.aenqueue("u")).aresult(), bytes)
    assert_type(app.enqueue_batch(bare.job(each) for each in "ab")[0].result(), int)
    assert_type(bare.get_job("id").result(), int)
    first, *_ = app.enqueue_batch(mqlite.chain(bare.job("a"), on_failure=fetch.job("u")))
    bare.using(after=[first, bare.job("a"), "id"])

    task = mqlite.current_task()
    assert_type(task.wait_signal("go", "1h", type=int), int)
    assert_type(await task.await_signal("go", type=list[int]), list[int])
    assert_type(task.restore("row", type=int), int | None)
    task.wait_signal("go", type=int | None)
    assert_type(task.gather("all", [bare.job("a"), bare.job("b")]), list[int])
    assert_type(await task.agather("all", (fetch.job(url) for url in "ab")), list[bytes])
    assert_type(
        task.gather("all", [bare.job("a")], return_exceptions=True), list[int | mqlite.JobFailed]
    )
    assert_type(await task.agather("all", [bare.job("a")], return_exceptions=False), list[int])
    task.gather("chains", [mqlite.chain(bare.job("a"), fetch.job("u"))], fail_fast=True)
    task.gather("chain", mqlite.chain(bare.job("a"), fetch.job("u")))[1].decode()

    task.restore("row", 0, type=int).upper()  # error
    bare.enqueue(1)  # error
    bare.enqueue()  # error
    bare.job("a", height=1)  # error
    bare.using(delay="1h").enqueue("a", "wide")  # error
    bare.using(dealy="1h")  # error
    await fetch.aenqueue("u", delay="1h")  # error
    app.task(retries="3")  # error


async def views(session: Session, async_session: AsyncSession) -> None:
    assert_type(app.outbox(session).publish("orders", json=1).message_id, str)
    assert_type((await app.outbox(async_session).publish("orders", json=1)).message_id, str)
    app.outbox(async_session).publish("orders", json=1).message_id.upper()  # error
