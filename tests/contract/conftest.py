"""Every test runs through every way in, and leaves a sound database behind."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from contract.elsewhere import ROLES
from contract.ways import SERVERS, WAYS, World
from mqlite.clock import ManualClock
from mqlite.queue import MQ

_LOOK_INSIDE = {"monkeypatch", "caplog", "logged", "failed", "counted"}
"""Fixtures that see only the test's own process."""


@pytest.fixture(params=WAYS)
def way(request: pytest.FixtureRequest) -> str:
    way: str = request.param
    for mark in request.node.iter_markers("file"):
        if way in SERVERS:
            pytest.skip(mark.args[0])
    for mark in request.node.iter_markers("without"):
        if way == mark.args[0]:
            pytest.skip(mark.args[1])
    return way


@pytest.fixture
def nul(way: str) -> str:
    """A character that everybody but PostgreSQL keeps."""
    return "\x01" if way == "postgres" else "\x00"


@pytest.fixture
def make_world(
    way: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Callable[..., World]]:
    """Opens a queue with options of its own."""
    numbers = count()

    def make(**options: Any) -> World:
        world = World(way, tmp_path / f"queue{next(numbers)}.db", reuse_schema=True, **options)
        if _LOOK_INSIDE.intersection(request.fixturenames):
            world.keep_roles(*ROLES if "monkeypatch" in request.fixturenames else ["sender"])
        ends.callback(world.end)
        ends.callback(check, world)
        return world

    def check(world: World) -> None:
        world.close()
        if way not in SERVERS or not request.config.option.examine_only_files:
            assert world.problems() == []

    with ExitStack() as ends:
        yield make


@pytest.fixture
def world(make_world: Callable[..., World]) -> World:
    return make_world()


@pytest.fixture
def mq(world: World) -> MQ:
    return world.mq


@pytest.fixture
def clock(world: World) -> ManualClock:
    return world.clock


@pytest.fixture
def maintain(world: World) -> Callable[[], None]:
    return world.maintain
