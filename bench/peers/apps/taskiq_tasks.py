import asyncio

from redis.asyncio import Redis
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from bench.peers.apps import PAD, URL
from bench.peers.probe import record

broker = RedisStreamBroker(URL).with_result_backend(RedisAsyncResultBackend(URL))


@broker.task
async def task(stamp: int, pad: str) -> int:
    return record(stamp)


async def prepare():
    await broker.startup()


async def send(stamp):
    await task.kiq(stamp, PAD)


async def send_many(count):
    for start in range(0, count, 50):
        await asyncio.gather(*(task.kiq(0, PAD) for _ in range(min(count - start, 50))))


async def unfinished():
    async with Redis(connection_pool=broker.connection_pool) as redis:
        [group] = await redis.xinfo_groups("taskiq")
        return group["pending"] + (group["lag"] or 0)
