"""Fixtures for pytest. To use them, add this line to your `conftest.py`:

pytest_plugins = ["mqlite.testing.fixtures"]
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mqlite.clock import ManualClock
from mqlite.embedded import AsyncEmbedded, Embedded
from mqlite.tasks.app import App
from mqlite.testing import inline, open_app, open_file, open_memory


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "mqlite(raise_errors=True, hooks=False): options of the task_queue fixture; raise_errors also applies to handlers",
    )


def _marker_options(test: pytest.Item) -> dict[str, Any]:
    """A marker on the test overrides one on its class or module."""
    markers = reversed([*test.iter_markers("mqlite")])
    return {name: value for marker in markers for name, value in marker.kwargs.items()}


@pytest.fixture(autouse=True)
def _mqlite_marker(request: pytest.FixtureRequest) -> Iterator[None]:
    """Makes the marker's `raise_errors` the default of `testing.work` and `testing.drain`."""
    options = _marker_options(request.node)
    if unknown := options.keys() - {"raise_errors", "hooks", "empty"}:
        text = f"the marker mqlite has no option {min(unknown)!r}; it has raise_errors, hooks and empty"
        warnings.warn(text, stacklevel=1)
    inline.raise_errors_by_default = bool(options.get("raise_errors"))
    yield
    inline.raise_errors_by_default = False


@pytest.fixture
def mqlite_app() -> App:
    """A placeholder. To use the `task_queue` fixture, override this fixture in your `conftest.py`,
    and return your `mqlite.App` from it."""
    pytest.fail("task_queue needs a fixture mqlite_app that returns your mqlite.App", pytrace=False)


@pytest.fixture
def task_queue(request: pytest.FixtureRequest, mqlite_app: App, mq: Embedded) -> Iterator[Embedded]:
    """Connects your app (`mqlite_app`) to an empty test database, and returns that database. If a
    task raises an exception, the test fails.

    Use `@pytest.mark.mqlite(...)` to pass other options to `open_app`. A marker on the test
    overrides one on its class or module.
    """
    options = {"raise_errors": True, "empty": True} | _marker_options(request.node)
    with open_app(mqlite_app, mq, **options) as opened:
        yield opened


@pytest.fixture
def mq() -> Iterator[Embedded]:
    """A new in-memory database for each test. Its clock moves only when the test moves it."""
    with open_memory() as opened:
        yield opened


@pytest.fixture
def mq_path(tmp_path: Path) -> Path:
    """The path of the database file that `file_mq` opens. Pass it to code under test that opens its
    own connection."""
    return tmp_path / "mq.db"


@pytest.fixture
def file_mq(mq_path: Path) -> Iterator[Embedded]:
    """A new database file for each test. Use it instead of `mq` to test code that sends messages on
    its own database connection, with `mqlite.outbox`."""
    with open_file(mq_path) as opened:
        yield opened


@pytest.fixture
def async_mq(mq: Embedded) -> AsyncEmbedded:
    """The same database as the `mq` fixture, with async methods. It works on any event loop."""
    return AsyncEmbedded(mq.opened)


@pytest.fixture
def mq_clock(mq: Embedded) -> ManualClock:
    """The clock of the `mq` fixture. To move it forward, call `mqlite.testing.later`, which also
    runs the schedules that become due and expires leases and messages."""
    assert isinstance(mq.clock, ManualClock)
    return mq.clock
