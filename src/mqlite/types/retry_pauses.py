"""The pauses between the attempts of a task or a handler whose program has chosen none."""

from __future__ import annotations

from typing import Final

DEFAULT_BACKOFF_MS: Final = 2_000
"""The pause before the first retry. It doubles for each further retry, so the default nine retries
take about 17 minutes in total."""
DEFAULT_MAX_BACKOFF_MS: Final = 3_600_000


def default_pause_ms(earlier_failures: int, expires_at_ms: int, now_ms: int) -> int:
    """Returns a handler's pause. It has no jitter, so that a failed batch stays together. It takes at
    most a quarter of the remaining time to live, so that the message gets further attempts."""
    pause_ms = min(DEFAULT_BACKOFF_MS << min(earlier_failures, 20), DEFAULT_MAX_BACKOFF_MS)
    return min(pause_ms, max(expires_at_ms - now_ms, 0) // 4) if expires_at_ms else pause_ms
