"""The result of a claim, which takes messages from a queue for a receiver. A claim either leases
the messages or, in receive-and-delete mode, deletes them."""

from __future__ import annotations

from collections.abc import Iterable

from mqlite.engine.effects import CountMessageEvent
from mqlite.engine.messages.restoring import DeletedMessage
from mqlite.engine.steps import OperationSteps
from mqlite.types.messages import Lease, MessageData


class ClaimedMessages(list[MessageData]):
    """The messages that a claim returns, with the data that is needed to undo the claim."""

    has_more = False
    """Whether the queue has further messages to claim."""
    replayed = False
    """Whether this is a retry, which returns the batch of an earlier receive again."""
    truncated = False
    """Whether the size limit of a response ended the batch."""
    were_deferred = False
    """Whether the messages were deferred, and not active, before the claim."""
    batch_id = b""
    """Distinguishes this batch from an earlier one that was recorded with the same `attempt_id`."""

    def __init__(
        self, messages: Iterable[MessageData] = (), *, queue_id: int = 0, attempt_id: str = ""
    ) -> None:
        self.extend(messages)
        self.queue_id = queue_id
        self.attempt_id = attempt_id
        """The id by which a retry of this receive is recognized, or "" if the client gave none."""
        self.deleted_messages: list[DeletedMessage] = []
        """For receive-and-delete, the data that is needed to restore each message."""
        self.visible_at_by_seq: dict[int, int] = {}
        """When each leased message became claimable, by sequence number."""

    def leases(self) -> list[Lease]:
        return [(message.seq_number, message.lock_token) for message in self]

    def check_leases_after_commit(self, now: int) -> ClaimedMessages:
        """Drops the messages whose leases have expired by `now`, and sets `lease_ms` of the others
        to their remaining time. A deleted message has no lease (`locked_until_ms` is 0), and
        stays."""
        any_expired = False
        for message in self:
            if message.locked_until_ms > now:
                message.lease_ms = message.locked_until_ms - now
            elif message.locked_until_ms:
                message.lease_ms = 0
                any_expired = True
        if any_expired:
            self[:] = [each for each in self if each.lease_ms or not each.locked_until_ms]
        return self


def count_deliveries(claimed: ClaimedMessages) -> OperationSteps[None]:
    """Yields the engine steps that add these deliveries to the queue's metrics."""
    yield CountMessageEvent("delivered", claimed.queue_id, len(claimed))
    redelivered_count = sum([message.delivery_count > 1 for message in claimed])
    if redelivered_count:
        yield CountMessageEvent("redelivered", claimed.queue_id, redelivered_count)
