"""Hands out random strings, which it generates in batches to save calls of `os.urandom`.

Each such call releases the GIL. While the writer thread is busy, getting the GIL back takes longer
than all the rest of a publish or a receive.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Final

from mqlite.runtime import forks

_BATCH_SIZE: Final = 256


class RandomPool:
    """A callable that returns a new random string of `digits` hexadecimal digits, passed through
    `format_value`. The pool is cleared after a fork, so that processes never share values."""

    def __init__(self, digits: int, format_value: Callable[[str], str] = str) -> None:
        self._digits = digits
        self._format_value = format_value
        self._values: deque[str] = deque()
        forks.on_fork(self._values.clear)

    def __call__(self) -> str:
        forks.reset_if_forked_and_get_pid()  # This clears the pool if the process has been forked.
        try:
            return self._values.popleft()
        except IndexError:
            first, *others = self._generate_batch()
            self._values.extend(others)
            return first

    def _generate_batch(self) -> list[str]:
        size = self._digits
        hex_digits = os.urandom(size * _BATCH_SIZE // 2).hex()
        return [
            self._format_value(hex_digits[start : start + size])
            for start in range(0, len(hex_digits), size)
        ]
