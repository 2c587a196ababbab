"""What a handler's answer becomes, where the sender of its message waits for one."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.api.messages import BaseMessage
from mqlite.errors import MqliteError, NotFound, OutcomeUnknown, Unavailable
from mqlite.receiver.claims import Claim
from mqlite.receiver.outcomes import Complete
from mqlite.receiver.reports import log
from mqlite.requests.sending import message
from mqlite.runtime.quoting import in_one_line
from mqlite.types.messages import OutMessage

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

PREFIX: Final = "replies."
"""So begin the names of the queues in which answers to calls arrive."""
ERROR: Final = "error"
"""The property of a reply that says why there is no answer."""
_LONGEST_ERROR: Final = 500


def reply_of(asked: BaseMessage, outcome: Complete) -> OutMessage | None:
    """The reply to the sender. `None` is a reply only for calls: to other senders the handler may
    have replied itself. A return value that is not JSON does not undo the finished work; it is
    logged, and a caller gets an error."""
    if outcome.answer is None and not asked.reply_to.startswith(PREFIX):
        return None
    try:
        return message(json=outcome.answer, correlation_id=asked.correlation_id)
    except Exception as error:  # encoding runs the value's own code
        why = in_one_line(f"{type(error).__name__}: {error}")[:_LONGEST_ERROR]
        log.warning("cannot reply to %r: %s", asked.reply_to, why)
        return failure_of(asked, why)


def failure_of(asked: BaseMessage, why: str) -> OutMessage | None:
    """What is sent to a caller who gets no return value."""
    if not asked.reply_to.startswith(PREFIX):
        return None
    return message(correlation_id=asked.correlation_id, properties={ERROR: why})


def send_replies(mq: BaseMQ, claims: Iterable[Claim]) -> None:
    """Send the replies of these, those to one queue together. Who waits no longer has none. Raises
    Unavailable and OutcomeUnknown; what is refused is told to the caller in place of the answer."""
    by_queue: dict[str, list[Claim]] = {}
    for claim in claims:
        if claim.reply is not None:
            by_queue.setdefault(claim.message.reply_to, []).append(claim)
    for queue, group in by_queue.items():
        try:
            mq.send_batch(queue, [claim.reply for claim in group if claim.reply])
        except NotFound:
            pass
        except (Unavailable, OutcomeUnknown):
            raise
        except MqliteError as error:
            if len(group) > 1:
                for claim in group:
                    send_replies(mq, [claim])
                continue
            log.warning("cannot reply to %r: %s", queue, error)
            if failure := failure_of(group[0].message, f"{type(error).__name__}: {error}"):
                with suppress(MqliteError):
                    mq.send_batch(queue, [failure])
