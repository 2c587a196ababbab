"""A pytest plugin that prints the processor time of each folder, to keep the runs within budget."""

import os
import time
from collections import Counter

import pytest

_STARTED = pytest.StashKey[float]()
_seconds_by_folder = Counter()


def _processor_seconds():
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item):
    item.stash[_STARTED] = _processor_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown":  # pytest-xdist passes a report's attributes to the main process.
        report.processor_seconds = _processor_seconds() - item.stash[_STARTED]
    return report


def pytest_runtest_logreport(report):
    folder = report.nodeid.removeprefix("tests/").partition("::")[0].partition("/")[0]
    _seconds_by_folder[folder] += getattr(report, "processor_seconds", 0)


def pytest_terminal_summary(terminalreporter):
    costs = [f"{name} {cost:.0f}" for name, cost in _seconds_by_folder.most_common() if cost >= 1]
    if costs:
        terminalreporter.write_line(f"processor seconds, without servers: {', '.join(costs)}")
