"""nats-py: a stream for each route, and a durable consumer for each subscriber or group.

Messages are pushed, which is faster than pulling, also in FastStream. One acknowledgement covers a
batch.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

import nats
from faststream import AckPolicy
from faststream.nats import JStream, NatsBroker
from msgspec.json import decode, encode

from bench.message_peers.clients import BATCH
from bench.message_peers.clients.model import Event


def _push(name):
    return {"deliver_subject": f"push.{name}", "deliver_group": name}


class Client:
    async def connect(self, url, stack):
        self.url, connection = url, await nats.connect(url)
        stack.push_async_callback(connection.close)
        self.js = connection.jetstream()

    async def create(self, route):
        await self.js.add_stream(name=route.name, subjects=[f"{route.name}.*"], storage="file")
        for queue in route.queues:
            for group, name in route.partitions(queue).items():
                await self.js.add_consumer(
                    route.name,
                    durable_name=name,
                    ack_policy="explicit" if group or route.pushed else "all",
                    filter_subject=f"{route.name}.g{group}" if group else None,
                    max_ack_pending=1 if group else None,
                    **_push(name),
                )

    async def create_system(self, route):
        await self.create(route._replace(groups=0, pushed=True))

    async def subscriber(self, route, queue, record):
        """It handles the stream in order, but would not hold a customer's events after a failure."""

        async def handle(event):
            record(event["number"])

        await self.singly(route._replace(groups=0), queue, handle)

    async def publish(self, route, events):
        confirmations = [
            await self.js.publish_async(
                f"{route.name}.g{route.group(each)}",
                encode(each),
                headers={"Nats-Msg-Id": str(each["number"])},
            )
            for each in events
        ]
        await asyncio.gather(*confirmations)

    async def send(self, route, event):
        await self.js.publish(f"{route.name}.g", encode(event))

    async def send_batch(self, route, events):
        confirmations = [
            await self.js.publish_async(f"{route.name}.g{route.group(each)}", encode(each))
            for each in events
        ]
        await asyncio.gather(*confirmations)

    async def batches(self, route, queue, record):
        backlog = (await self.js.consumer_info(route.name, queue)).num_pending
        counts = count(1)

        async def on_message(message):
            record(decode(message.data)["number"])
            if (received := next(counts)) % BATCH == 0 or received >= backlog:
                await message.ack()

        await self._subscribe(route, queue, on_message)

    async def typed(self, route, queue, record):
        broker = NatsBroker(self.url, logger=None)

        @broker.subscriber(
            f"{route.name}.*",
            stream=JStream(route.name, declare=False),
            queue=queue,
            ack_policy=AckPolicy.NACK_ON_ERROR,
            no_reply=True,
        )
        async def handle(event: Event):
            record(event.number)

        async with broker:
            await broker.start()
            await asyncio.Future()

    async def singly(self, route, queue, handle):
        async def on_message(message):
            await handle(decode(message.data))
            await message.ack()

        await self._subscribe(route, queue, on_message)

    async def _subscribe(self, route, queue, on_message):
        async with AsyncExitStack() as stack:
            for name in route.partitions(queue).values():
                config = nats.js.api.ConsumerConfig(**_push(name))
                subscription = await self.js.subscribe_bind(
                    route.name, config, name, on_message, manual_ack=True
                )
                stack.push_async_callback(subscription.unsubscribe)
            await asyncio.Future()

    async def unacknowledged(self, route):
        consumers = await self.js.consumers_info(route.name)
        return sum(each.num_pending + each.num_ack_pending for each in consumers)
