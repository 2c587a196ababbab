"""Computes by the client's own clock until when a lease is certain to hold.

The broker's wall clock may be hours away from ours, so what counts is how much of the lease
was left when the answer was made (`lease_ms`), counted from before the request was sent. A
long poll says how long it was waiting (`waited_ms`), which is counted too: the lease began
after that.
"""

from __future__ import annotations

from typing import Final

import msgspec

from mqlite.types.messages import MessageData, RenewResult

_DATE_PRECISION_MS: Final = 1000


class Arrival(msgspec.Struct, frozen=True):
    """What else there is to know about an answer: when its request was sent, in milliseconds
    of `Clock.elapsed`, and its `Date`."""

    sent: int
    date: str

    def deadline(self, lease: MessageData | RenewResult, waited_ms: int = 0) -> float:
        """When a lease in the answer ends, in seconds of `Clock.elapsed`; 0 where there is none,
        or nothing tells its end."""
        if not lease.locked_until_ms:
            return 0.0
        left = lease.lease_ms or self._left_by_date(lease.locked_until_ms)
        if left is None:
            return 0.0
        return (self.sent + waited_ms + left) / 1000

    def _left_by_date(self, locked_until_ms: int) -> int | None:
        """What is left of the lease of a broker that does not say so: by its own clock, as the
        answer's `Date` has it, which may be behind by up to a second."""
        from email.utils import parsedate_to_datetime  # few brokers are so old, and it loads slowly

        try:
            now = parsedate_to_datetime(self.date)
        except (ValueError, OverflowError):
            return None
        return max(locked_until_ms - int(now.timestamp() * 1000) - _DATE_PRECISION_MS, 0)
