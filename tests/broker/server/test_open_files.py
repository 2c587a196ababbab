"""Waiting consumers do not use up a broker's open files."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from broker.test_process import TOKEN, Process
from mqlite.runtime import open_files
from support.patience import PATIENCE_S, eventually

resource = pytest.importorskip("resource")

SERVICE = "/mqlite.v1.QueueService/"
WAIT = {"wait_time_ms": 20_000}
POLLS = {
    f"{SERVICE}Receive": {"queue": "idle", **WAIT},
    f"{SERVICE}WaitForMessages": {"queues": ["idle"], **WAIT},
    f"{SERVICE}GetJob": {"id": "job", **WAIT},
    f"{SERVICE}CanceledJobs": {"queue": "idle", **WAIT},
    "/v1/topics/t/subscribers/s/claim": None,
}
WITH_FEW_FILES = """import os, resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 160))
os.execv(sys.argv[1], sys.argv[1:])"""
LASTING = 80


@pytest.mark.slow
def test_near_the_hard_limit_only_long_polls_are_refused(tmp_path: Path) -> None:
    broker = Process(tmp_path / "mq.db", run_by=[sys.executable, "-c", WITH_FEW_FILES])
    with closing(broker), ExitStack() as stack:

        def connect() -> HTTPConnection:
            address = broker.url.removeprefix("http://")
            return stack.enter_context(closing(HTTPConnection(address, timeout=PATIENCE_S)))

        def post(connection: HTTPConnection, path: str, body: object = None) -> HTTPConnection:
            headers = {"Authorization": f"Bearer {TOKEN}"}
            connection.request("POST", path, body and json.dumps(body), headers)
            return connection

        def stays_open(connection: HTTPConnection) -> bool:
            response = post(connection, "/mqlite.v1.AdminService/Status").getresponse()
            assert (response.status, bool(response.read())) == (200, True)
            return not response.will_close

        consumers = [connect() for _ in range(LASTING)]
        assert all(map(stays_open, consumers))
        mq = broker.client()
        mq.create_queue("idle")
        topic = {"name": "t", "subscribers": [{"name": "s"}]}
        assert post(connect(), "/v1/topics", topic).getresponse().read()
        for path, body in [*POLLS.items()] * 20:
            response = post(connect(), path, body).getresponse()
            assert response.status == (503 if body else 429)
            assert response.will_close
            assert response.getheader("Retry-After") == "1"
            assert b"open files" in response.read()
        assert not stays_open(connect())

        for consumer in consumers:
            post(consumer, f"{SERVICE}Receive", POLLS[f"{SERVICE}Receive"])
        mq.send_batch("idle", ["x"] * LASTING)
        assert all(json.load(each.getresponse())["messages"] for each in consumers)
        consumers[0].close()
        eventually(lambda: stays_open(connect()))
        broker.kill()
        assert "limit on open files" in broker.log.result()


def test_the_limit_is_raised_where_the_system_hides_its_maximum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = [256, resource.RLIM_INFINITY]

    def set_as_macos_does(_: int, wanted: tuple[int, int]) -> None:
        if not 0 < wanted[0] <= 10_240:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", set_as_macos_does)
    open_files.raise_soft_limit()
    assert limits == [10_240, resource.RLIM_INFINITY]
