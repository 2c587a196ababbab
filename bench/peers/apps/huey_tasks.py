import os

from huey import Huey, RedisHuey
from huey.storage import SqliteStorage

from bench.peers.apps import PAD, URL
from bench.peers.probe import record


class NormalStorage(SqliteStorage):
    """As durable as mqlite's OFF; huey itself offers only OFF and FULL."""

    def _create_connection(self):
        connection = super()._create_connection()
        connection.execute("PRAGMA synchronous = NORMAL")
        return connection


if URL.startswith("redis:"):
    huey = RedisHuey(url=URL)
elif os.environ.get("BENCH_FLUSHES"):
    huey = Huey(storage_class=SqliteStorage, filename=URL, fsync=True)
else:
    huey = Huey(storage_class=NormalStorage, filename=URL)


@huey.task()
def task(stamp, pad):
    return record(stamp)


def prepare():
    pass


def send(stamp):
    task(stamp, PAD)


def send_many(count):
    task.map([(0, PAD)] * count)


def unfinished():
    return huey.pending_count()
