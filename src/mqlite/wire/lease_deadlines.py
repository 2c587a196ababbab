"""Computes, on the client's own clock, until when a lease is certain to last.

The broker's clock may differ from ours by hours, so we use the lease's remaining time (`lease_ms`)
instead of the broker's deadline.

For example, we send a request at second 100 of our clock. The broker reports that it waited 5 s for
a message (`waited_ms`), and that 30 s of the lease remain. So the lease lasts at least until 135.
"""

from __future__ import annotations

from typing import Final

import msgspec

from mqlite.types.messages import MessageData, RenewResult

_DATE_PRECISION_MS: Final = 1000


class ResponseTiming(msgspec.Struct, frozen=True):
    sent_at_ms: int
    """When the request was sent, on `Clock.elapsed`."""
    date_header: str

    def lease_deadline_s(self, lease: MessageData | RenewResult, waited_ms: int = 0) -> float:
        """Returns when a lease in the response ends, in seconds of `Clock.elapsed`. Returns 0 if
        there is no lease, or if its remaining time is unknown."""
        if not lease.locked_until_ms:
            return 0.0
        remaining_ms = lease.lease_ms or self._remaining_ms_by_date(lease.locked_until_ms)
        if remaining_ms is None:
            return 0.0
        return (self.sent_at_ms + waited_ms + remaining_ms) / 1000

    def _remaining_ms_by_date(self, locked_until_ms: int) -> int | None:
        """Estimates the remaining lease time for a broker that does not send `lease_ms`. It reads
        the broker's clock from the `Date` header, which may be up to a second behind."""
        # imported late: it loads slowly, and few brokers need this
        from email.utils import parsedate_to_datetime

        try:
            broker_now = parsedate_to_datetime(self.date_header)
        except (ValueError, OverflowError):
            return None
        return max(locked_until_ms - int(broker_now.timestamp() * 1000) - _DATE_PRECISION_MS, 0)
