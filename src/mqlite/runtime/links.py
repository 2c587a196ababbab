"""The project's URLs, and the commands that install its extras."""

from __future__ import annotations

from typing import Final

DOCS_URL: Final = "https://github.com/mqlite-py/mqlite"


def install_hint(extra: str) -> str:
    """Returns the command that installs an extra. It uses a clone, as there is no package on PyPI
    yet."""
    return f"pip install '.[{extra}]' in a clone of {DOCS_URL}"
