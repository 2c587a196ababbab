from celery import Celery

from bench.peers.apps import PAD, URL
from bench.peers.probe import record

app = Celery("bench", broker=URL, backend=URL)


@app.task
def task(stamp, pad):
    return record(stamp)


def prepare():
    pass


def send(stamp):
    task.delay(stamp, PAD)


def send_many(count):
    with app.producer_or_acquire() as producer:
        for _ in range(count):
            task.apply_async((0, PAD), producer=producer)


def unfinished():
    return app.backend.client.llen("celery") + app.backend.client.hlen("unacked")
