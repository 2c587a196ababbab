"""A pytest plugin that fails a test whose threads outlive it, before they disturb a later test.

A fixture that several tests share, such as a broker, may start a thread during any of them. So the
threads of those tests must end when their shared fixtures have ended.
"""

import sys
import threading
import time
import traceback

import pytest

from support import patience

_shared_fixtures = set()
"""The project's own fixtures that are set up now, and outlive a test."""
_origins = {}
"""For each thread that is still to be checked, its test's id and that test's shared fixtures."""
_EARLIER_THREADS = pytest.StashKey[set]()


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef):
    if fixturedef.scope != "function" and not fixturedef.func.__module__.startswith("_pytest"):
        _shared_fixtures.add(fixturedef)


def pytest_fixture_post_finalizer(fixturedef):
    _shared_fixtures.discard(fixturedef)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[_EARLIER_THREADS] = _threads()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    shared = {each for each in _shared_fixtures if each.argname in item.fixturenames}
    yield
    for thread in _threads() - item.stash[_EARLIER_THREADS]:
        _origins[thread] = item.nodeid, shared
    deadline, leaks = time.monotonic() + patience.PATIENCE_S, []
    for thread, (test, fixtures) in [*_origins.items()]:
        if fixtures & _shared_fixtures:
            continue
        del _origins[thread]
        while thread in _threads() and time.monotonic() < deadline:
            time.sleep(0.001)  # `join` would refuse a thread that is still starting.
        if thread in _threads() and (frame := sys._current_frames().get(thread.ident)):
            stack = "".join(traceback.format_stack(frame))
            leaks.append(f"{test} left the thread {thread.name!r} running:\n{stack}")
    if leaks:
        pytest.fail("\n".join(leaks), pytrace=False)


def _threads():
    return {
        each
        for each in threading.enumerate()
        # Python cannot tell when a thread ends that `threading` did not start.
        if not isinstance(each, threading._DummyThread)
        # AnyIO has one pool for the process, whose idle threads stay for ten seconds.
        and not type(each).__module__.startswith("anyio.")
    }
