"""The commands that install mqlite's extras."""

from __future__ import annotations


def install_hint(extra: str) -> str:
    """Returns the command that installs an extra. It uses a clone, as there is no package on PyPI."""
    return f"pip install '.[{extra}]' in a clone of mqlite's repository"
