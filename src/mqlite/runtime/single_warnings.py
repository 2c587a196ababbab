"""Keeps a warning from being repeated for every call, job or child process."""

from __future__ import annotations

import sys
from collections.abc import Hashable
from typing import Final


class SingleWarnings:
    """Remembers the warnings that were given, by key. Threads may share it without a lock."""

    def __init__(self, max_keys: int = sys.maxsize) -> None:
        self._given: dict[Hashable, object] = {}
        self._max_keys = max_keys

    def __contains__(self, key: Hashable) -> bool:
        return key in self._given

    def is_first(self, *keys: Hashable) -> bool:
        """Notes these keys, and returns whether any of them is new. After `max_keys`, none is."""
        if len(self._given) >= self._max_keys:
            return False
        token = object()  # Of several concurrent callers, only one stores its token.
        return token in [self._given.setdefault(key, token) for key in keys]

    def reset(self) -> None:
        self._given.clear()


process_warnings: Final = SingleWarnings()
