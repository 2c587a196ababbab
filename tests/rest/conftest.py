"""Brokers whose `/v1` the tests ask."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext

import pytest

import mqlite
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from support import postgres
from support.clock import IdleClock

from .support import Rest

STORES = (":memory:", "postgres")


def located(store: str) -> AbstractContextManager[str]:
    """An empty database of this kind."""
    return postgres.borrowed_schema(reuse=True) if store == "postgres" else nullcontext(store)


@pytest.fixture(scope="package", params=STORES)
def open_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """A broker on the real clock, without authentication."""
    with (
        located(request.param) as database,
        mqlite.open(database) as mq,
        serving(mq, tokens="off") as url,
    ):
        yield url


@pytest.fixture
def clock() -> ManualClock:
    return IdleClock()


@pytest.fixture
def store() -> str:
    """Of `STORES`: a module that is run on several has them as parameters."""
    return ":memory:"


@pytest.fixture
def mq(store: str, clock: ManualClock) -> Iterator[Embedded]:
    with located(store) as database, mqlite.open(database, clock=clock) as queue:
        yield queue


@pytest.fixture
def url(mq: Embedded) -> Iterator[str]:
    with serving(mq, tokens="off") as where:
        yield where


@pytest.fixture
def rest(url: str) -> Rest:
    return Rest(url)
