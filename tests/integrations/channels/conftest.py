import asyncio
import gc
from contextlib import ExitStack
from functools import wraps

import pytest

import mqlite
from support import postgres
from support.patience import PATIENCE_S
from support.pooler import pooler

TOKEN = "the-sites-own-token"
everywhere = pytest.mark.parametrize(
    "config",
    [
        "file",
        "postgres",
        pytest.param("pgbouncer", marks=pytest.mark.slow),
        pytest.param("broker", marks=pytest.mark.costly),
    ],
    indirect=True,
)


@pytest.fixture
def config(request, tmp_path):
    """A layer's CONFIG. Two layers that share it act like two processes."""
    with ExitStack() as stack:
        match getattr(request, "param", "file"):
            case "file":
                yield {"location": tmp_path / "layer.db"}
            case "postgres":
                yield {"location": postgres.fresh_schema()}
            case "pgbouncer":
                schema = postgres.fresh_schema().rpartition("=")[2]
                yield {"location": stack.enter_context(pooler()), "schema": schema}
            case "broker":
                mq = stack.enter_context(mqlite.open(":memory:"))
                yield {"location": stack.enter_context(mq.serving(tokens=[TOKEN])), "token": TOKEN}
        # A layer's threads end when it is collected, so `support.leaks` checks that in every test.
        gc.collect()


def in_loop(test):
    @wraps(test)
    def run(**fixtures):
        asyncio.run(asyncio.wait_for(test(**fixtures), PATIENCE_S))

    return run


async def join(layer, group):
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    return channel


async def say(layer, group, *texts):
    for text in texts:
        await layer.group_send(group, {"type": "say", "text": text})


async def catch_up(layer):
    """Returns when the layer has applied all earlier broadcasts."""
    channel = await layer.new_channel()
    await layer.send(channel, {"type": "end"})
    await layer.receive(channel)


async def unread(layer, channel):
    """Returns the texts of all earlier messages that reach the channel."""
    await catch_up(layer)
    texts = []
    while True:
        receiving = asyncio.create_task(layer.receive(channel))
        await asyncio.sleep(0)  # That suffices if the mailbox has a message.
        if receiving.cancel():
            await asyncio.wait([receiving])
            return texts
        texts.append(receiving.result()["text"])
