"""A pytest plugin that keeps the tests fast on a slow drive.

At the default level, mqlite still takes every path that it takes for a flush, but SQLite skips the
flush itself. Child processes are not affected, so `crash/test_power_failure.py` sees real flushes.
"""

import pytest

from mqlite.stores.sqlite.connection import PRAGMA_BY_LEVEL


def pytest_configure(config):
    patches = pytest.MonkeyPatch()
    patches.setitem(PRAGMA_BY_LEVEL, "NORMAL", PRAGMA_BY_LEVEL["OFF"])
    config.add_cleanup(patches.undo)
