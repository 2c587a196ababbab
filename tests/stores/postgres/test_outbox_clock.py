"""An outbox takes its times from the server, whatever the program's clock says."""

import time

import pytest

import mqlite
from mqlite.stores.postgres.location import parse_location
from stores.postgres.test_open_transactions import own, url

__all__ = ["own", "url"]


@pytest.fixture
def mq(url):
    with mqlite.open(url) as mq:
        yield mq


@pytest.mark.parametrize("skew_s", [-3600, 3600])
def test_a_delay_and_a_time_to_live_count_from_the_time_of_the_server(
    mq, own, url, monkeypatch, skew_s
):
    mq.create_queue("later")
    before_ms, time_ns = mq.clock.now(), time.time_ns
    with monkeypatch.context() as patches:
        patches.setattr(time, "time_ns", lambda: time_ns() + skew_s * 10**9)
        outbox = mqlite.outbox(own, schema=parse_location(url).schema)
        outbox.send("later", "x", delay="1m")
        outbox.enqueue("later", delay="1m")
        outbox.send("later", "x", ttl="1m")
    own.commit()
    message, job, expiring = mq.peek("later")
    for time_ms in message.visible_at_ms, job.visible_at_ms, expiring.expires_at_ms:
        assert before_ms - 1000 <= time_ms - 60_000 <= mq.clock.now() + 1000
