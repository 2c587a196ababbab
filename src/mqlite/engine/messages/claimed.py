"""The result of a claim, which takes messages from a queue for a receiver. A claim either leases
the messages or, in receive-and-delete mode, deletes them."""

from __future__ import annotations

from collections.abc import Iterable

from mqlite.engine.messages.restoring import DeletedMessage
from mqlite.types.messages import Lease, MessageData


class ClaimedMessages(list[MessageData]):
    """The messages that a claim returns to a receiver.

    - `queue_id`: the queue that they were claimed from.
    - `has_more`: that queue has further claimable messages.
    - `replayed`: this is the batch of an earlier receive with the same attempt id.
    - `truncated`: the size limit ended the batch.
    - `were_deferred`: the messages were deferred before the claim.
    - `deleted_messages`: the data needed to restore the messages of a receive-and-delete.
    - `batch_id`: identifies this batch in the record of the receive attempt.
    - `visible_at_by_seq`: when each locked message became claimable, by sequence number.
    """

    has_more = False
    replayed = False
    truncated = False
    were_deferred = False
    batch_id = b""

    def __init__(
        self, messages: Iterable[MessageData] = (), *, queue_id: int = 0, attempt_id: str = ""
    ) -> None:
        self.extend(messages)
        self.queue_id = queue_id
        self.attempt_id = attempt_id
        self.deleted_messages: list[DeletedMessage] = []
        self.visible_at_by_seq: dict[int, int] = {}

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
                message.lease_ms, any_expired = 0, True
        if any_expired:
            self[:] = [m for m in self if not m.locked_until_ms or m.lease_ms]
        return self
