"""Sends a handler's return value as a reply to the queue in the message's `reply_to`.

Any sender can ask for a reply by setting `reply_to`. One such sender is the method `mq.call`, which
sends a message and then waits for the reply on a temporary queue.

Sometimes the normal reply cannot be sent. `mq.call` then gets an *error reply* with the reason, so
that it stops waiting. Other senders get no reply in that case.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.api.messages import BaseMessage
from mqlite.errors import MqliteError, NotFound, OutcomeUnknown, PermissionDenied, Unavailable
from mqlite.receiver.outcomes import Complete
from mqlite.receiver.reports import log
from mqlite.receiver.state import Claim
from mqlite.requests.sending import message
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.quoting import escape_to_one_line
from mqlite.types.messages import OutMessage

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

REPLY_QUEUE_PREFIX: Final = "replies."
"""The prefix of the temporary queues that receive replies to `mq.call`."""
REPLY_QUEUE_NAME: Final = lazy_regex(re.escape(REPLY_QUEUE_PREFIX) + "[0-9a-f]{16}")
"""Matches the names of reply queues. Any other queue belongs to the application."""
ERROR_PROPERTY: Final = "error"
"""The property of a reply that holds the reason why the call failed."""
_MAX_ERROR_CHARS: Final = 500


def build_reply(request: BaseMessage, outcome: Complete) -> OutMessage | None:
    """Builds the reply to the message `request` from the handler's return value.

    If the handler returned None and the sender is not `mq.call`, this function returns None, and no
    reply is sent. Such a handler may have sent its own reply already.

    If the value cannot be encoded as JSON, this function logs a warning and builds an error reply
    instead. The request still counts as completed.
    """
    if outcome.answer is None and not request.reply_to.startswith(REPLY_QUEUE_PREFIX):
        return None
    try:
        return message(json=outcome.answer, correlation_id=request.correlation_id)
    except Exception as error:  # encoding can call the value's methods, which may raise anything
        reason = escape_to_one_line(f"{type(error).__name__}: {error}")[:_MAX_ERROR_CHARS]
        log.warning("cannot reply to %r: %s", request.reply_to, reason)
        return build_error_reply(request, reason)


def build_error_reply(request: BaseMessage, reason: str) -> OutMessage | None:
    """Builds the error reply for `mq.call`. Returns None for other senders."""
    if not request.reply_to.startswith(REPLY_QUEUE_PREFIX):
        return None
    return message(correlation_id=request.correlation_id, properties={ERROR_PROPERTY: reason})


def send_replies(mq: BaseMQ, claims: Iterable[Claim]) -> None:
    """Sends the replies for handled messages, in one batch for each reply queue. Each `Claim` holds
    a handled message and its reply, if any.

    If a reply queue does not exist, its replies are dropped. If a queue refuses a reply for
    `mq.call`, an error reply is sent instead. Raises Unavailable or OutcomeUnknown after a
    transient failure, so that the worker retries both the replies and the settlement.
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
        except PermissionDenied as error:  # Single replies and error replies would be denied too.
            log.warning("cannot reply to %r: %s", queue, error)
        except MqliteError as error:
            if len(group) > 1:  # send them individually, to find the one that is refused
                for claim in group:
                    send_replies(mq, [claim])
                continue
            log.warning("cannot reply to %r: %s", queue, error)
            if failure := build_error_reply(group[0].message, f"{type(error).__name__}: {error}"):
                with suppress(MqliteError):
                    mq.send_batch(queue, [failure])
