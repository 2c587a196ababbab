"""Lets a message that a subscriber cannot decode wait for a worker of another release."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from mqlite.receiver.backoff import postponement_ms
from mqlite.receiver.outcomes import InvalidPayload, Release
from mqlite.receiver.reports import log
from mqlite.receiver.subscribers import DeclaredSubscription
from mqlite.runtime.locks import new_lock
from mqlite.runtime.single_warnings import SingleWarnings

_MAX_DEADLINES: Final = 20_000
_OVERDUE_MS: Final = 60_000
"""This long after its deadline, another worker must have taken the message."""
_MAX_LOGGED_SUBJECTS: Final = 1000


class UndecodableMessages:
    """Remembers until when each refused message waits. A supervisor has a copy for its next child."""

    def __init__(self) -> None:
        self.deadlines: dict[str, int] = {}
        self.on_recorded: Callable[[str, int | None, int], object] = lambda *_: None
        self._lock = new_lock()
        self._warnings = SingleWarnings(_MAX_LOGGED_SUBJECTS)

    def postpone_or_reject(
        self, subscription: DeclaredSubscription, message: Any, error: InvalidPayload
    ) -> Release | InvalidPayload:
        key = f"{message.seq_number}:{message.enqueued_at_ms}"
        now, wait_ms = message.mq.clock.now(), subscription.unknown_wait_ms
        if (deadline := self.deadlines.get(key)) is None:
            if not subscription.declares_unknown_wait and _passes(subscription.expr, message):
                return error
            self.record(key, deadline := now + wait_ms, now)
        if deadline <= now:
            self.record(key, None, now)
            return error
        subject = message.subject[:255]
        if self._warnings.is_first(f"{subscription.name} {subject}"):
            log.warning(
                "the subscriber %r cannot decode a message with the subject %r: %s; such a message and"
                " its group wait up to %g s for another worker",
                subscription.name,
                subject,
                error,
                wait_ms / 1000,
            )
        return Release(postponement_ms(wait_ms - (deadline - now), wait_ms) / 1000)

    def record(self, key: str, deadline: int | None, now: int) -> None:
        """None ends a wait. While the table is full, a new message's time does not begin to count."""
        with self._lock:
            if deadline is None:
                self.deadlines.pop(key, None)
            elif len(self.deadlines) < _MAX_DEADLINES or self._forget_oldest(now):
                self.deadlines.setdefault(key, deadline)
        self.on_recorded(key, deadline, now)

    def _forget_oldest(self, now: int) -> bool:
        key, deadline = next(iter(self.deadlines.items()))
        if is_overdue := deadline + _OVERDUE_MS < now:
            del self.deadlines[key]
        return is_overdue


def _passes(expr: str, message: Any) -> bool:
    """Whether a subscription with this filter would have received the message."""
    if not expr:
        return True
    # The filter language is slow to import, and most workers never need it.
    from mqlite.expr.message_filter import FilterInput, compile_filter, get_filter_fields

    visible_at = message.visible_at_ms or message.enqueued_at_ms
    fields: Any = (*get_filter_fields(message), message.enqueued_at_ms, visible_at)
    try:
        return compile_filter(expr).matches(FilterInput(*fields))
    except Exception:  # A topic skips a subscription whose filter fails.
        return False
