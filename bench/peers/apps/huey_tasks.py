from huey import RedisHuey, SqliteHuey

from bench.peers.apps import PAD, URL
from bench.peers.probe import record

huey = RedisHuey(url=URL) if URL.startswith("redis:") else SqliteHuey(filename=URL, fsync=False)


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
