"""External programs that slow tests run. A missing one skips its tests and says how to get it;
with CI=true it fails them."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path
from typing import NoReturn

import pytest

CACHE = (Path(__file__).parents[2] / ".cache").resolve()

fast_test_running = False
"""Set by `tiers` while a test of `make test` runs."""


def program(name: str) -> str:
    """The path of a program."""
    require_slow(name)
    return shutil.which(name) or shutil.which(name, path=_folders()) or missing(name)


def optional_program(name: str) -> str:
    """The path of a program that is never fetched, so that even CI skips its tests without it."""
    require_slow(name)
    return shutil.which(name) or pytest.skip(f"{name} is not installed")


def require_slow(name: str) -> None:
    """Fail a test of `make test` that uses a program, even on a machine that has it."""
    if fast_test_running:
        pytest.fail(f"`make test` must not need {name}: mark this test with pytest.mark.slow")


def missing(name: str, command: str = "sh tools/get_programs.sh") -> NoReturn:
    reason = f"{name} is not here; get it with: {command}"
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def _folders() -> str:
    return os.pathsep.join(map(str, CACHE.glob("*/usr/*bin")))


def libraries(cache: Path = CACHE) -> dict[str, str]:
    """The environment in which these programs find what came with them."""
    folders = [*cache.glob("*/usr/lib/*/"), *cache.glob("*/usr/lib/*/pulseaudio/")]
    paths = [os.environ.get("LD_LIBRARY_PATH", ""), *map(str, folders)]
    return os.environ | {"LD_LIBRARY_PATH": os.pathsep.join(filter(None, paths))}


def free_port() -> int:
    """One on which nobody listens."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port: int = probe.getsockname()[1]
        return port
