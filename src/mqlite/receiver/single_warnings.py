"""Keeps a worker from repeating a warning for every job and child process."""

from __future__ import annotations

from typing import Final

_logged: Final[dict[str, object]] = {}


def is_first(keys: list[str]) -> bool:
    """Notes these keys, and returns whether any of them is new to this process."""
    token = object()
    return token in [_logged.setdefault(key, token) for key in keys]


def reset() -> None:
    _logged.clear()
