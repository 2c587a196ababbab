"""mqlite's async handles, with the default settings of queues and receivers."""

import os

from msgspec.json import decode, encode

import mqlite
from bench.message_peers.clients import BATCH
from bench.message_peers.clients.model import Event

SUBSCRIBERS = [
    {"expr": 'subject in ["placed", "canceled"]', "concurrency": 4, "block_on_dead_letter": True},
    {"expr": 'subject == "placed"'},
    {"batch": BATCH, "batch_per_group": BATCH, "batch_wait": "100ms"},
]


class Client:
    async def connect(self, url, stack):
        open_handle = mqlite.connect_async if url.startswith("http:") else mqlite.open_async
        options = {} if "://" in url else {"synchronous": os.environ.get("BENCH_FILE_LEVEL", "OFF")}
        self.mq = await stack.enter_async_context(await open_handle(url, **options))

    async def create(self, route):
        if route.subscribers == 1:
            mode = "group_fifo" if route.groups else "standard"
            await self.mq.create_queue(route.name, ordering_mode=mode)
        else:
            for queue in route.queues:
                await self.mq.subscribe(route.name, queue)

    async def create_system(self, route):
        await self.mq.create_topic(route.name, retain="7d")
        for queue in route.queues:
            await self._declare(route, queue, None).prepare(self.mq)

    def _declare(self, route, queue, record):
        workers, options = mqlite.Workers(), SUBSCRIBERS[route.queues.index(queue)]

        @workers.subscriber(route.name, queue, **options)
        async def handle(delivered):
            for message in delivered if "batch" in options else [delivered]:
                record(decode(message.body)["number"])

        return workers

    async def subscriber(self, route, queue, record):
        await self._declare(route, queue, record).run_async(self.mq)

    async def publish(self, route, events):
        messages = [
            mqlite.publication(
                encode(each),
                subject="placed",
                group_id=route.group(each),
                idempotency_key=str(each["number"]),
            )
            for each in events
        ]
        await self.mq.publish_batch(route.name, messages)

    async def send(self, route, event):
        await self.mq.send(route.name, encode(event))

    async def send_batch(self, route, events):
        messages = [mqlite.message(encode(each), group_id=route.group(each)) for each in events]
        await self.mq.send_batch(route.name, messages)

    async def batches(self, route, queue, record):
        async def handle(messages):
            for message in messages:
                record(decode(message.body)["number"])

        await self.mq.receiver(queue, batch=BATCH).run(handle)

    async def typed(self, route, queue, record):
        async def handle(event: Event):
            record(event.number)

        await self.mq.receiver(queue, type=Event).run(handle)

    async def singly(self, route, queue, handle):
        async def on_message(message):
            await handle(decode(message.body))

        await self.mq.receiver(queue, concurrency=route.groups or 1).run(on_message)

    async def unacknowledged(self, route):
        return sum([(await self.mq.stats(queue)).total for queue in route.queues])
