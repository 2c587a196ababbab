from __future__ import annotations

import pytest

import mqlite
from processes.others import Other


@pytest.fixture
def path(tmp_path):
    return tmp_path / "mq.db"


@pytest.fixture
def mq(path):
    """The file, opened first by the test's process, with a queue "q" whose leases outlast any test."""
    with mqlite.open(path) as opened:
        opened.create_queue("q", lock_duration="1h")
        yield opened


@pytest.fixture
def other(path):
    """Starts another process, which has not opened the file yet."""
    started = []

    def start(**options):
        started.append(Other(options.pop("path", path), **options))
        return started[-1]

    yield start
    for each in started:
        if each.process.returncode is None:
            each.kill()
