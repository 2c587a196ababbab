"""A broker on a real socket, on a queue whose clock the tests move."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mqlite
from broker.support import TOKENS, Api
from mqlite.broker import serve
from mqlite.broker.app import Broker
from mqlite.broker.limits import Limits
from mqlite.broker.serve import serving
from mqlite.broker.server.connection import HttpConnection
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from support.clock import IdleClock


@pytest.fixture(params=["default loop", "asyncio"])
def either_loop(request, monkeypatch):
    """Runs a test with and without uvloop. Returns a line that makes a program choose the same."""
    if request.param == "default loop":
        return ""
    monkeypatch.setitem(sys.modules, "uvloop", None)
    return "import sys; sys.modules['uvloop'] = None\n"


@pytest.fixture(scope="package")
def shared_url() -> Iterator[str]:
    """A broker for tests that leave nothing behind which another could trip over."""
    clock = ManualClock()
    with mqlite.open(":memory:", clock=clock) as mq, serving(mq, tokens=TOKENS) as where:
        yield where


@pytest.fixture
def shared_api(shared_url: str) -> Api:
    client = Api(shared_url)
    client.ok("CreateQueue", name="q")
    return client


@pytest.fixture
def clock() -> ManualClock:
    return IdleClock()


@pytest.fixture
def mq(clock: ManualClock) -> Iterator[Embedded]:
    with mqlite.open(":memory:", clock=clock) as queue:
        yield queue


@pytest.fixture
def file_mq(tmp_path: Path, clock: ManualClock) -> Iterator[Embedded]:
    with mqlite.open(tmp_path / "mq.db", clock=clock) as mq:
        yield mq


@pytest.fixture
def url(mq: Embedded) -> Iterator[str]:
    with serving(mq, tokens=TOKENS) as where:
        yield where


@pytest.fixture
def api(url: str) -> Api:
    client = Api(url)
    client.ok("CreateQueue", name="q")
    return client


@pytest.fixture
def limits() -> Limits:
    return Limits()


@pytest.fixture
def broker(mq: Embedded, limits: Limits, monkeypatch: pytest.MonkeyPatch) -> Broker:
    """The one that `serving` will serve."""
    made = serve.asgi(mq, tokens=TOKENS, limits=limits)
    monkeypatch.setattr(serve, "asgi", lambda *_, **__: made)
    return made


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> list[HttpConnection]:
    """The broker's ends of the connections of this test, in order."""
    made: list[HttpConnection] = []
    begin = HttpConnection.connection_made

    def keep(self: HttpConnection, transport: Any) -> None:
        begin(self, transport)
        made.append(self)

    monkeypatch.setattr(HttpConnection, "connection_made", keep)
    return made
