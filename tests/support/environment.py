"""A pytest plugin that hides the contributor's settings, such as MQLITE_DB or a proxy, from the
tests and their child processes."""

import os
import time
from fnmatch import fnmatchcase

import pytest

ORIGINAL = dict(os.environ)
"""The environment for programs that need the package index."""

_KEPT = (
    # What programs need in order to start.
    *("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "*LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONHOME"),
    # The settings of the test run itself.
    *("CI", "PYTEST_*", "GUARD_REPORTS", "MQLITE_TEST_*", "MQLITE_RANDOM_SEEDS", "MQLITE_MODEL_*"),
    *(
        "MQLITE_CRASH_ROUNDS",
        "MQLITE_FLOWS*",
        "MQLITE_JOB_S*",
        "MQLITE_PROGRAMS",
        "MQLITE_VALUES_SEED",
    ),
)


@pytest.hookimpl(tryfirst=True)
def pytest_collection():
    """pytest-xdist has started its processes by now, so each of them knows `ORIGINAL`."""
    if os.name == "nt":  # Windows programs need many more variables.
        return
    for name in [*os.environ]:
        if not any(fnmatchcase(name, pattern) for pattern in _KEPT):
            del os.environ[name]
    os.environ["TZ"] = "UTC"
    time.tzset()
    os.umask(0o022)
