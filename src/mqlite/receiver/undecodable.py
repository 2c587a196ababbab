"""Lets a message that a subscriber cannot decode wait for a worker of another release."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from mqlite.errors import InvalidArgument
from mqlite.receiver.backoff import postponement_ms
from mqlite.receiver.outcomes import InvalidPayload, Release
from mqlite.receiver.reports import log
from mqlite.receiver.subscribers import DeclaredSubscription
from mqlite.runtime.locks import new_lock
from mqlite.runtime.single_warnings import SingleWarnings

if TYPE_CHECKING:
    from mqlite.api.messages import BaseMessage

_MAX_DEADLINES: Final = 20_000
_OVERDUE_MS: Final = 60_000
"""This long after its deadline, another worker must have taken the message."""
_MAX_LOGGED_SUBJECTS: Final = 1000


class Wait(NamedTuple):
    """The wait of a message, which those that were already behind it in its FIFO group share."""

    deadline: int
    seq_number: int
    """The message that was refused last."""
    has_ended: bool = False
    """Whether that message has become a dead letter. After a redrive, it waits again."""

    def applies_to(self, message: BaseMessage, wait_ms: int, now: int) -> bool:
        if message.seq_number <= self.seq_number:
            return message.seq_number == self.seq_number and not self.has_ended
        # Another release may have handled that message, and can take this one too.
        if not self.has_ended:
            return False
        if message.replayed:  # Its time is that of its publication, and not of the replay.
            return now <= self.deadline + _OVERDUE_MS
        return message.enqueued_at_ms <= self.deadline - wait_ms


class UndecodableMessages:
    """Remembers until when each refused message waits. A supervisor has a copy for its next child."""

    def __init__(self) -> None:
        self.waits: dict[str, Wait] = {}
        """By FIFO group, or by message if it has none."""
        self.on_recorded: Callable[[str, Wait, int], object] = lambda *_: None
        self._lock = new_lock()
        self._warnings = SingleWarnings(_MAX_LOGGED_SUBJECTS)

    def postpone_or_reject(
        self, subscription: DeclaredSubscription, message: BaseMessage, error: InvalidPayload
    ) -> Release | InvalidPayload:
        assert hasattr(message, "mq")  # A worker decodes only the messages that it has received.
        key = _key_of(subscription, message)
        now, wait_ms = message.mq.clock.now(), subscription.unknown_wait_ms
        known = self.waits.get(key)
        is_shared = known is not None and known.applies_to(message, wait_ms, now)
        deadline = known.deadline if known and is_shared else now + wait_ms
        is_new = known != Wait(deadline, message.seq_number)
        if (
            is_new
            and not subscription.declares_unknown_wait
            and _passes(subscription.expr, message)
        ):
            return error
        if is_new or deadline <= now:
            self.record(key, Wait(deadline, message.seq_number, deadline <= now), now)
        if deadline <= now:
            return error
        subject = message.subject[:255]
        if self._warnings.is_first(f"{subscription.name} {subject}"):
            log.warning(
                "the subscriber %r cannot %s a message with the subject %r: %s; such a message and"
                " its group wait up to %g s for another worker",
                subscription.name,
                "handle" if subscription.checks_filter else "decode",
                subject,
                error,
                wait_ms / 1000,
            )
        release = Release(postponement_ms(wait_ms - (deadline - now), wait_ms) / 1000)
        release._is_paced = True
        return release

    def record(self, key: str, wait: Wait, now: int) -> None:
        """While the table is full, a new message's time does not begin to count."""
        with self._lock:
            known = self.waits.get(key)
            if known and known._replace(deadline=wait.deadline) == wait:
                wait = min(known, wait)  # Two child processes have refused the same message.
            elif known and known.deadline != wait.deadline:
                del self.waits[key]  # The table stays in the order of the deadlines.
            if known or len(self.waits) < _MAX_DEADLINES or self._forget_oldest(now):
                self.waits[key] = wait
        self.on_recorded(key, wait, now)

    def _forget_oldest(self, now: int) -> bool:
        key, wait = next(iter(self.waits.items()))
        if is_overdue := wait.has_ended or wait.deadline + _OVERDUE_MS < now:
            del self.waits[key]
        return is_overdue


def _key_of(subscription: DeclaredSubscription, message: BaseMessage) -> str:
    is_strict = subscription.settings.get("ordering_mode") == "strict_fifo"
    if not (is_strict or message.group_id):
        return f"{message.seq_number}:{message.enqueued_at_ms}"
    group = f"{subscription.name}\n{'' if is_strict else message.group_id}"
    return blake2b(group.encode(), digest_size=12).hexdigest()  # A group's name can be long.


def check_filter(expr: str, message: BaseMessage) -> None:
    if not _passes(expr, message):
        raise InvalidPayload("the subscriber's own filter rejects it")


def require_repeatable(expr: str) -> None:
    """Refuses a filter that could reject a message which it has accepted when that was published."""
    from mqlite.expr.message_filter import depends_on_time

    if depends_on_time(expr):
        raise InvalidArgument(
            "check_filter cannot be used with a filter on visible_at or now(), because its result"
            " changes while a message waits or is retried"
        )


@cache
def _compile(expr: str) -> Any:
    # The filter language is slow to import, and most workers never need it.
    from mqlite.expr.message_filter import compile_filter

    return compile_filter(expr)


def _passes(expr: str, message: BaseMessage) -> bool:
    """Whether a subscription with this filter would have received the message."""
    if not expr:
        return True
    from mqlite.expr.message_filter import FilterInput, build_generous_budget, get_filter_fields

    visible_at = message.visible_at_ms or message.enqueued_at_ms
    fields: Any = (*get_filter_fields(message), message.enqueued_at_ms, visible_at)
    try:
        return bool(
            _compile(expr).matches(FilterInput(*fields), build_generous_budget(message.body))
        )
    except Exception:  # A subscription delivers no message for which its filter fails.
        return False
