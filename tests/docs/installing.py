"""Installs mqlite into an environment of its own."""

import os
import subprocess
import sys
from venv import EnvBuilder

from . import pages


def build_wheel(folder):
    """Returns the URL of the checkout's wheel."""
    _pip("wheel", "--no-deps", "--wheel-dir", folder, pages.ROOT)
    [wheel] = folder.glob("*.whl")
    return wheel.as_uri()


def install(requirement, folder):
    """Returns the Python of a new environment with nothing else in it."""
    environment = EnvBuilder(symlinks=os.name != "nt")
    environment.create(folder)
    python = environment.ensure_directories(folder).env_exe
    _pip("--python", python, "install", requirement)
    return python


def _pip(*arguments):
    subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], check=True)
