import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.peers.apps import PAD, URL
from bench.peers.probe import record

broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=RedisBackend(url=URL)))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def task(stamp, pad):
    return record(stamp)


def prepare():
    pass


def send(stamp):
    task.send(stamp, PAD)


def send_many(count):
    dramatiq.group([task.message(0, PAD) for _ in range(count)]).run()


def unfinished():
    return broker.client.hlen("dramatiq:default.msgs")
