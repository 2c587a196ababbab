"""The layer while its PostgreSQL server is out of reach, or restored from a backup."""

import asyncio
from contextlib import contextmanager

import pytest

import mqlite
from mqlite.integrations.channels import MqliteChannelLayer as Layer
from support import postgres
from support.relay import Relay

from .conftest import catch_up, in_loop, join, say, unread

pytestmark = pytest.mark.parametrize("config", ["postgres"], indirect=True)


def layer_behind(relay):
    return Layer(location=f"{relay.url}&application_name=behind")


@contextmanager
def cut_off(relay):
    relay.refuses_new = True
    relay.disconnect_clients()
    # The relay can leave a session open, with its locks.
    sessions = "pg_stat_activity WHERE application_name = 'behind'"
    postgres.rows(postgres.server(), f"SELECT pg_terminate_backend(pid) FROM {sessions}")
    yield
    relay.refuses_new = False


@in_loop
async def test_listeners_outlast_an_outage_and_a_send_raises(config):
    with Relay(config["location"]) as relay:
        ours, theirs = layer_behind(relay), Layer(**config)
        with cut_off(relay), pytest.raises(mqlite.Unavailable, match="cannot be reached"):
            await ours.new_channel()
        listener = await join(ours, "room")
        waiting = asyncio.gather(ours.receive(listener), ours.receive("named"))
        await catch_up(ours)
        with cut_off(relay):
            newcomer = await join(ours, "room")
            with pytest.raises((mqlite.Unavailable, mqlite.OutcomeUnknown)):
                await say(ours, "room", "not stored")
            texts = [*range(300), "x" * 50_000]
            await say(theirs, "room", *texts)
            await theirs.send("named", {"text": "job"})
        assert [each["text"] for each in await waiting] == [0, "job"]
        assert await unread(ours, listener) == texts[1:]
        assert await unread(ours, newcomer) == texts


@in_loop
async def test_a_process_that_has_lost_its_position_warns_and_keeps_its_groups(config, caplog):
    with Relay(config["location"]) as relay:
        layer = layer_behind(relay)
        member = await join(layer, "room")
        await say(layer, "room", *range(10))
        await unread(layer, member)
        with cut_off(relay):  # The ids start again, as they do after a restore.
            postgres.rows(config["location"], "DELETE FROM mqlite_broadcasts")
        while "may have missed messages" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        newcomer = await join(layer, "room")
        await say(layer, "room", "after")
        assert await unread(layer, member) == await unread(layer, newcomer) == ["after"]
