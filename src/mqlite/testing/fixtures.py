"""Fixtures for pytest. To use them, add this line to your `conftest.py`:

pytest_plugins = ["mqlite.testing.fixtures"]
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mqlite.clock import ManualClock
from mqlite.embedded import AsyncEmbedded, Embedded
from mqlite.tasks.app import App
from mqlite.testing import open_app, open_file, open_memory


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "mqlite(raise_errors=True, hooks=False): options of the task_queue fixture"
    )


@pytest.fixture
def mqlite_app() -> App:
    """The app of `task_queue`. Define this fixture in your `conftest.py`."""
    pytest.fail("task_queue needs a fixture mqlite_app that returns your mqlite.App", pytrace=False)


@pytest.fixture
def task_queue(request: pytest.FixtureRequest, mqlite_app: App, mq: Embedded) -> Iterator[Embedded]:
    """Connects `mqlite_app` to an empty database. A task that raises fails the test.

    Use `@pytest.mark.mqlite(...)` to pass other options to `open_app`. A marker on the test
    overrides one on its class or module.
    """
    options = {"raise_errors": True, "empty": True}
    for marker in reversed([*request.node.iter_markers("mqlite")]):
        options |= marker.kwargs
    with open_app(mqlite_app, mq, **options) as opened:
        yield opened


@pytest.fixture
def mq() -> Iterator[Embedded]:
    """A new in-memory database for each test, with a stopped clock."""
    with open_memory() as opened:
        yield opened


@pytest.fixture
def mq_path(tmp_path: Path) -> Path:
    """The path of the `file_mq` database, for the connections of the program under test."""
    return tmp_path / "mq.db"


@pytest.fixture
def file_mq(mq_path: Path) -> Iterator[Embedded]:
    """A database in a file, new for each test, which `mqlite.outbox` can send to."""
    with open_file(mq_path) as opened:
        yield opened


@pytest.fixture
def async_mq(mq: Embedded) -> AsyncEmbedded:
    """The database of `mq`, for async callers on any event loop."""
    return AsyncEmbedded(mq.opened)


@pytest.fixture
def mq_clock(mq: Embedded) -> ManualClock:
    """The clock of `mq`; `mqlite.testing.later` moves it and runs what falls due."""
    assert isinstance(mq.clock, ManualClock)
    return mq.clock
