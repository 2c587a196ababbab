"""Backoff after failures, and waits until a time of `Clock.elapsed`."""

from __future__ import annotations

import random
import threading
from typing import Final

from mqlite import errors
from mqlite.clock import Clock
from mqlite.errors import MqliteError

NEVER: Final = 2**62
_LONGEST_MS: Final = 3_600_000
_LASTING: Final = (
    errors.Unauthenticated,
    errors.PermissionDenied,
    errors.NotFound,
    errors.Unsupported,
    errors.Closed,
    errors.InvalidArgument,
    errors.WrongProcess,
    errors.InTransaction,
)
_FIRST_PAUSE_MS: Final = 250
_LONGEST_PAUSE_MS: Final = 5000


def wait_until(clock: Clock, at: int, poke: threading.Event) -> None:
    """Return when `poke` is set or it may have become `at` (of `clock.elapsed()`): look."""
    # In this order: time that passes in between makes the wait too short, never too long.
    now = clock.now()
    left = min(at - clock.elapsed(), _LONGEST_MS)
    if left > 0:
        clock.wait(now + left, poke)


def lasting(error: BaseException) -> bool:
    """Whether trying again is no use. What a proxy says while the broker behind it restarts
    passes."""
    return isinstance(error, _LASTING) or not isinstance(error, MqliteError)


def pause_ms(failures: int, error: BaseException | None = None) -> int:
    """How long to wait after so many failures in a row (from 1): longer and longer, up to
    5 s, at least as long as the broker asks for, and never two receivers alike."""
    longest = min(_FIRST_PAUSE_MS * 2 ** min(failures - 1, 10), _LONGEST_PAUSE_MS)
    asked = min((getattr(error, "retry_after", None) or 0) * 1000, _LONGEST_PAUSE_MS)
    return max(int(longest * random.uniform(0.5, 1)), asked)
