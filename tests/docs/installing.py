"""Installs mqlite into an environment of its own."""

import os
import subprocess
import sys
from contextlib import suppress
from venv import EnvBuilder

from support.environment import ORIGINAL
from support.patience import PATIENCE_S, eventually

from . import pages


def shared_wheel(tmp_path_factory):
    """Returns the URL of the checkout's wheel. One process of the test run builds it for all."""
    folder = tmp_path_factory.getbasetemp()
    folder = (folder.parent if "PYTEST_XDIST_WORKER" in os.environ else folder) / "wheel"
    with suppress(FileExistsError):
        folder.mkdir()
        try:
            _pip("wheel", "--no-deps", "--wheel-dir", folder, pages.ROOT)
        finally:
            (folder / "ended").touch()
    eventually((folder / "ended").exists, within_s=5 * PATIENCE_S)
    [wheel] = folder.glob("*.whl")
    return wheel.as_uri()


def install(requirement, folder, *others):
    """Returns the Python of a new environment with nothing else in it."""
    environment = EnvBuilder(symlinks=os.name != "nt")
    environment.create(folder)
    python = environment.ensure_directories(folder).env_exe
    _pip("--python", python, "install", requirement, *others)
    return python


def _pip(*arguments):
    subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], check=True, env=ORIGINAL)
