"""Fixtures for pytest, for a `conftest.py` that says

pytest_plugins = ["mqlite.testing.fixtures"]
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mqlite.clock import ManualClock
from mqlite.embedded import AsyncEmbedded, Embedded
from mqlite.testing import open_file, open_memory


@pytest.fixture
def mq() -> Iterator[Embedded]:
    """A new in-memory queue for each test, with a stopped clock."""
    with open_memory() as opened:
        yield opened


@pytest.fixture
def mq_path(tmp_path: Path) -> Path:
    """Where the file of `file_mq` is, for the connections of the program under test."""
    return tmp_path / "mq.db"


@pytest.fixture
def file_mq(mq_path: Path) -> Iterator[Embedded]:
    """A queue in a file, new for each test, which `mqlite.outbox` can send to."""
    with open_file(mq_path) as opened:
        yield opened


@pytest.fixture
def async_mq(mq: Embedded) -> AsyncEmbedded:
    """The queue of `mq`, for async callers on any event loop."""
    return AsyncEmbedded(mq.opened)


@pytest.fixture
def mq_clock(mq: Embedded) -> ManualClock:
    """The clock of `mq`; `mqlite.testing.later` moves it and runs what falls due."""
    assert isinstance(mq.clock, ManualClock)
    return mq.clock
