"""External programs that slow tests run. A missing one skips its tests and says how to get it;
with CI=true it fails them."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections import deque
from pathlib import Path
from typing import NoReturn

import pytest

_ROOT = Path(__file__).parents[2]
CACHE = (_ROOT / ".cache").resolve()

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


def fetched(name: str) -> Path:
    """The folder of something that tools/get_programs.sh gets only by name. The first test that needs
    it fetches it, so that other runs do not pay for it."""
    import fcntl  # Windows lacks this module, and imports this file too.

    from support.environment import ORIGINAL  # pytest must be the first to import its plugins.

    require_slow(name)
    CACHE.mkdir(exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another process of this run may be fetching it.
        if not (CACHE / name).exists():
            command = ["sh", "tools/get_programs.sh", name]
            if subprocess.call(command, cwd=_ROOT, env=ORIGINAL, stdin=subprocess.DEVNULL):
                missing(name, " ".join(command))
    return CACHE / name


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


_recent_ports: deque[int] = deque(maxlen=100)


def free_port() -> int:
    """Returns a port without a listener. The system can offer the same one twice in a row, before
    the first caller's server has started, so recent ones are skipped."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port: int = probe.getsockname()[1]
        if port not in _recent_ports:
            _recent_ports.append(port)
            return port


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
