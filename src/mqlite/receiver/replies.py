"""Sends a handler's return value as a reply to the queue in the message's `reply_to`.

One kind of sender is `mq.call`, which sends a message and waits for its reply.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.api.messages import BaseMessage
from mqlite.errors import MqliteError, NotFound, OutcomeUnknown, Unavailable
from mqlite.receiver.outcomes import Complete
from mqlite.receiver.reports import log
from mqlite.receiver.state import Claim
from mqlite.requests.sending import message
from mqlite.runtime.quoting import escape_to_one_line
from mqlite.types.messages import OutMessage

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

REPLY_QUEUE_PREFIX: Final = "replies."
"""The prefix of the temporary queues that receive replies to `mq.call`."""
ERROR_PROPERTY: Final = "error"
"""The property of a reply that holds the reason why the call failed."""
_MAX_ERROR_CHARS: Final = 500


def build_reply(request: BaseMessage, outcome: Complete) -> OutMessage | None:
    """Builds the reply to the message `request` from the handler's return value.

    A value of None is sent only to `mq.call`; for other senders, the handler may have replied
    itself. If the value cannot be encoded as JSON, the error is logged and sent to `mq.call`, but
    the message still completes.
    """
    if outcome.answer is None and not request.reply_to.startswith(REPLY_QUEUE_PREFIX):
        return None
    try:
        return message(json=outcome.answer, correlation_id=request.correlation_id)
    except Exception as error:  # encoding runs the value's own code
        reason = escape_to_one_line(f"{type(error).__name__}: {error}")[:_MAX_ERROR_CHARS]
        log.warning("cannot reply to %r: %s", request.reply_to, reason)
        return build_error_reply(request, reason)


def build_error_reply(request: BaseMessage, reason: str) -> OutMessage | None:
    """Builds the error reply for `mq.call`. Returns None for other senders."""
    if not request.reply_to.startswith(REPLY_QUEUE_PREFIX):
        return None
    return message(correlation_id=request.correlation_id, properties={ERROR_PROPERTY: reason})


def send_replies(mq: BaseMQ, claims: Iterable[Claim]) -> None:
    """Sends the replies to finished messages (`claims`), in one batch for each reply queue.

    Replies to a missing queue are dropped. If the queue refuses a reply, `mq.call` gets an error
    reply instead. Raises Unavailable and OutcomeUnknown, so that settling the messages is retried.
    """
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
            if len(group) > 1:  # send them individually, to find the one that is refused
                for claim in group:
                    send_replies(mq, [claim])
                continue
            log.warning("cannot reply to %r: %s", queue, error)
            if failure := build_error_reply(group[0].message, f"{type(error).__name__}: {error}"):
                with suppress(MqliteError):
                    mq.send_batch(queue, [failure])
