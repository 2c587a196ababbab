"""A broker that is stopped under load, by a real signal: what it has acknowledged was received,
or is still there."""

from __future__ import annotations

import base64
import threading
from collections import Counter
from http.client import HTTPException

import pytest

import mqlite
from broker.support import Api
from faults.brokers import TOKEN, BrokerProcess
from support.patience import eventually, start

STOPS = 4
POLL = {"queue": "q", "receive_mode": 1, "wait_time_ms": 20_000}


class Load:
    """Clients that know nothing of attempt ids: what is lost on its way to them is lost."""

    def __init__(self, url: str) -> None:
        self.api = Api(url, TOKEN)
        self.sent: list[bytes] = []
        self.received: list[bytes] = []
        self._number = 0
        self._lock = threading.Lock()

    def send(self) -> None:
        while True:
            with self._lock:
                self._number += 1
                body = b"%d" % self._number
            try:
                self.api.send("q", body)
            except (OSError, HTTPException, AssertionError):
                return
            self.sent.append(body)

    def receive(self) -> None:
        """Until it is told that there is nothing."""
        while True:
            try:
                reply = self.api.post("Receive", POLL)
            except (OSError, HTTPException):
                return
            if reply.status != 200 or not reply.json["messages"]:
                return
            self.received += [base64.b64decode(each["body"]) for each in reply.json["messages"]]


def test_receive_and_delete_loses_no_message_when_the_broker_stops(broker: BrokerProcess) -> None:
    for _ in range(STOPS):
        load = Load(broker.url)
        clients = [start(load.receive) for _ in range(16)] + [start(load.send) for _ in range(4)]
        eventually(lambda load=load: len(load.received) >= 50)  # type: ignore[misc]
        assert broker.stop() == 0
        for client in clients:
            client.result()
        broker.start()
        while left := load.api.receive("q", receive_mode=1, max_messages=256):
            load.received += [base64.b64decode(each["body"]) for each in left]
        assert set(load.sent) - set(load.received) == set()
        assert max(Counter(load.received).values()) == 1


@pytest.mark.realtime
def test_the_end_of_a_block_waits_for_a_restart_of_the_broker(broker: BrokerProcess) -> None:
    workers, restart = mqlite.Workers(), threading.Timer(6, broker.start)

    @workers.worker("restarted")
    def deploy(_: object) -> None:
        broker.kill()
        restart.start()

    with mqlite.connect(broker.url, token=TOKEN) as mq:
        mq.create_queue("restarted", keep_leases=True)
        mq.send("restarted")
        with workers.background(mq):
            eventually(restart.is_alive)
        restart.join()
        assert mq.stats("restarted").total == 0
