"""Steps and waits together with direct calls, chains, loops and open transactions."""

import asyncio

import pytest

import mqlite
from mqlite import current_task


@pytest.mark.parametrize("awaited", [False, True])
def test_a_task_that_a_job_calls_directly_does_not_share_its_steps(app, awaited, caplog):
    rows = []

    @app.task(name="export")
    def export(table: str) -> str:
        task = current_task()
        for row in range(task.restore("row", 0), 2):
            task.using(on=None).step(f"row {row}", rows.append, f"{table}{row}")
            task.checkpoint("row", row + 1)
        with pytest.raises(mqlite.InvalidArgument, match="called directly"):
            task.sleep("nap", 1)
        return task.id

    @app.task(name="async export")
    async def export_async(table: str) -> str:
        task = current_task()
        for row in range(await task.arestore("row", 0), 2):
            await task.astep(f"row {row}", rows.append, f"{table}{row}")
            await task.acheckpoint("row", row + 1)
        with pytest.raises(mqlite.InvalidArgument, match="called directly"):
            await task.await_signal("go")
        return task.id

    def call(table):
        return asyncio.run(export_async(table)) if awaited else export(table)

    @app.task(name="all", retries=0)
    def export_all():
        current_task().checkpoint("row", 1)
        current_task().step("first", call, "a")
        assert "not stored" not in caplog.text
        current_task().sleep("pause", "1m")
        return [call("b"), call("c"), current_task().restore("row")]

    job = export_all.enqueue()
    assert job.result() == [job.id, job.id, 1]
    assert rows == ["a0", "a1", "b0", "b1", "c0", "c1"]
    assert caplog.text.count("step 'row 0' is not stored") == 1
