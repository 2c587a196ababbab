from redis import Redis
from rq import Queue

from bench.peers.apps import PAD, URL
from bench.peers.probe import record

queue = Queue(connection=Redis.from_url(URL))


def task(stamp, pad):
    return record(stamp)


def prepare():
    pass


def send(stamp):
    queue.enqueue(task, stamp, PAD)


def send_many(count):
    queue.enqueue_many([Queue.prepare_data(task, (0, PAD)) for _ in range(count)])


def unfinished():
    return queue.count + queue.started_job_registry.get_job_count(cleanup=False)
