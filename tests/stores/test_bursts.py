"""A burst of calls waits for as long as the database serves it."""

import asyncio
from contextlib import closing

import pytest

import mqlite
from mqlite.stores import tickets
from mqlite.stores.tickets import QueueProgress, Ticket
from support import postgres


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file", "postgres"])
def test_ten_thousand_concurrent_enqueues_succeed_on_a_new_database(store, path):
    async def burst():
        return await asyncio.gather(*map(task.aenqueue, range(10_000)))

    with closing(mqlite.App(postgres.fresh_schema() if store == "postgres" else path)) as app:
        task = app.task(name="echo")(lambda number: number)
        assert len({job.id for job in asyncio.run(burst())}) == 10_000
        assert app.mq.stats("default").active == 10_000


def test_a_timeout_starts_again_after_a_success_but_not_after_another_timeout(monkeypatch):
    now = 0
    monkeypatch.setattr(tickets, "monotonic", lambda: now)
    progress, waiting, served, failed = QueueProgress(), *(Ticket(None, 5) for _ in range(3))
    waiting.follow(progress)
    failed.error = mqlite.Unavailable("locked", reason="database_locked")
    now = 3
    progress.record([served])
    now = 4
    progress.record([failed])
    assert waiting.deadline == 8
