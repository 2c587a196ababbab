"""A pool of random strings, refilled in batches.

`urandom` releases the GIL. While the writer thread is busy, reacquiring it takes longer than all
the rest of a publish or a claim.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Final

from mqlite.runtime import forks

_BATCH_SIZE: Final = 256


class RandomPool:
    """Each call returns `form` applied to a new random string of `digits` hexadecimal digits. The
    pool is cleared after a fork, so that processes never share values."""

    def __init__(self, digits: int, form: Callable[[str], str] = str) -> None:
        self._digits = digits
        self._form = form
        self._drawn: deque[str] = deque()
        forks.on_fork(self._drawn.clear)

    def __call__(self) -> str:
        forks.check()
        try:
            return self._drawn.popleft()
        except IndexError:
            first, *others = self._draw()
            self._drawn.extend(others)
            return first

    def _draw(self) -> list[str]:
        size = self._digits
        fresh = os.urandom(size * _BATCH_SIZE // 2).hex()
        return [self._form(fresh[at : at + size]) for at in range(0, len(fresh), size)]
