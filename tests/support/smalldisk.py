"""A disk of their own for programs that fill one. It takes no root: the program sees it in a
namespace of its own, and it is gone with the program."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

_MOUNT = 'mount -t tmpfs -o size="$0" tmpfs "$1" && shift && exec "$@"'


def on_small_disk(folder: Path, mib: int) -> list[str]:
    """What to put before a command for which `folder` is to be a disk of so many MiB."""
    folder.mkdir()
    prefix = ["unshare", "--map-root-user", "--mount", "sh", "-c", _MOUNT, f"{mib}m", str(folder)]
    try:
        subprocess.run([*prefix, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"no disk can be mounted here, which takes Linux with user namespaces: {error}")
    return prefix
