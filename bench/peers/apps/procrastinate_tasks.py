"""procrastinate keeps finished jobs, but not their results."""

from procrastinate import App, PsycopgConnector

from bench.peers.apps import PAD, TENANT, URL, run_task

app = App(connector=PsycopgConnector(conninfo=URL))


@app.task(name="task")
async def task(stamp, pad, tenant=None):
    return await run_task(stamp)


async def prepare():
    await app.open_async()
    if not await app.check_connection_async():
        await app.schema_manager.apply_schema_async()


async def send(stamp):
    await task.defer_async(stamp=stamp, pad=PAD, **TENANT)


async def send_many(count):
    await task.batch_defer_async(*[{"stamp": 0, "pad": PAD, **TENANT}] * count)


async def unfinished():
    query = "SELECT count(*) FROM procrastinate_jobs WHERE status IN ('todo', 'doing')"
    return (await app.connector.execute_query_one_async(query))["count"]
