"""Set-up for all tests. `support/` has the shared helpers and plugins."""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest_plugins = [
    "support.costs",
    "support.drive",
    "support.environment",
    "support.guard",
    "support.leaks",
    "support.tiers",
]

_ON_LIBSQL = 3
_TEARDOWN_S = 180
_UNCAPTURED_STDERR = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--examine-only-files",
        action="store_true",
        help="do not examine a database server after each test, which takes half its time",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_UNCAPTURED_STDERR] = os.dup(2)
    # Hypothesis looks for the owner of its generator, which `gc.freeze` below can hide.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random`")
    # Children inherit ignored signals: Ctrl-C in a shell's background, SIGHUP under `nohup`.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_sessionstart() -> None:
    """Tests of deeply nested input fill the stack. If the garbage collector runs just then, the
    finalizers of unrelated objects find no room, for which pytest would fail the test."""
    report = sys.unraisablehook

    def report_unless_stack_is_full(unraisable: sys.UnraisableHookArgs) -> None:
        if unraisable.exc_type is RecursionError:
            try:
                _descend(50)
            except RecursionError:
                return
        report(unraisable)

    sys.unraisablehook = report_unless_stack_is_full


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Otherwise each full garbage collection walks all test items, and pauses every thread."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    """pytest-timeout stops its timer when a test fails, which is just when a teardown may hang."""
    stderr = item.config.stash[_UNCAPTURED_STDERR]  # Captured output would end with the process.
    faulthandler.dump_traceback_later(_TEARDOWN_S, exit=True, file=stderr)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


def _descend(frames: int) -> None:
    if frames:
        _descend(frames - 1)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """On libSQL runs every third test of a file, with its first parameters; `-m libsql` runs all."""
    if "libsql" in config.option.markexpr:
        return
    first: dict[Path, dict[str, pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("libsql"):
            first.setdefault(item.path, {}).setdefault(item.name.partition("[")[0], item)
    chosen = {item for tests in first.values() for item in [*tests.values()][::_ON_LIBSQL]}
    items[:] = [each for each in items if each in chosen or not each.get_closest_marker("libsql")]
