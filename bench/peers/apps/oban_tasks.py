from oban import Oban, Record, worker
from oban.schema import install

from bench.peers.apps import PAD, TENANT, URL, run_task

oban = pool = None


@worker(queue="default")
class Task:
    async def process(self, job):
        return Record(await run_task(job.args["stamp"]))


async def _value(query):
    async with pool.connection() as connection:
        return (await (await connection.execute(query)).fetchone())[0]


async def prepare():
    global oban, pool
    pool = await Oban.create_pool(dsn=URL)
    if await _value("SELECT to_regclass('oban_jobs')") is None:
        await install(pool)
    oban = Oban(pool=pool)


async def send(stamp):
    await Task.enqueue({"stamp": stamp, "pad": PAD}, meta=TENANT)


async def send_many(count):
    await oban.enqueue_many(Task.new({"stamp": 0, "pad": PAD}, meta=TENANT) for _ in range(count))


async def unfinished():
    return await _value("SELECT count(*) FROM oban_jobs WHERE state IN ('available', 'executing')")
