"""Implements `mq.keeping`, which renews the leases of messages until its `with` block ends.

It serves applications that receive and complete messages themselves, without a worker. Three kinds
of objects take part:

- A `Delivery` is what the application gets for each message. Its `lost` attribute tells whether the
  lease was lost.
- A `Claim` tracks one lease, and holds the `Delivery` as `claim.message`. `make_deliveries` creates
  both objects, and returns the claims.
- A `Renewer` extends the leases of all the claims, on its own thread.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Final

from mqlite.api.messages import AsyncMessage, Message
from mqlite.errors import InvalidArgument
from mqlite.receiver.deliveries import AsyncDelivery, Delivery, make_deliveries
from mqlite.receiver.dispatcher.renewer import Renewer
from mqlite.receiver.reports import OnError, Reporter
from mqlite.receiver.state import Claim
from mqlite.runtime.threads import new_daemon_thread

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, BaseMQ

_ASSUMED_LEASE_MS: Final = 3000
"""The assumed duration of a lease if the broker reports neither its length nor its end."""


def keeping(
    mq: BaseMQ, messages: Iterable[Message], on_error: OnError | None
) -> AbstractContextManager[list[Delivery]]:
    """Implements `MQ.keeping`."""
    claims = make_deliveries(Delivery, mq, messages)
    return _renewing_leases(mq, claims, on_error)


@contextmanager
def keeping_async(
    mq: AsyncBaseMQ, messages: Iterable[AsyncMessage], on_error: OnError | None
) -> Generator[list[AsyncDelivery]]:
    """Implements `AsyncMQ.keeping`."""
    claims = make_deliveries(AsyncDelivery, mq, messages)
    sync_mq = mq.blocking()  # the renewer's thread needs a sync handle
    try:
        with _renewing_leases(sync_mq, claims, on_error) as deliveries:
            yield deliveries
    finally:
        # Close in another thread, because closing waits for calls in progress.
        new_daemon_thread(sync_mq.close, "mqlite closing").start()


@contextmanager
def _renewing_leases(
    mq: BaseMQ, claims: list[Claim], on_error: OnError | None
) -> Generator[list[Any]]:
    """Renews the claims' leases until the block ends, and yields their deliveries."""
    clock = mq.clock
    queues = sorted({claim.queue for claim in claims})
    if len(queues) > 1:
        raise InvalidArgument(
            f"messages must all be from one queue, got messages from {', '.join(queues)}"
        )
    leases = [claim.lease for claim in claims]
    if not all(lock_token for _, lock_token in leases):
        raise InvalidArgument("messages must be locked; receive_and_delete locks none")

    def mark_lost(lost_claims: Sequence[Claim], how: str) -> None:
        """Marks the claims whose leases no longer exist. That is not reported as an error, because
        the application might have ended a lease itself, for example by completing the message."""
        for claim in lost_claims:
            claim.mark_lost()

    reporter = Reporter("".join(queues), on_error)  # there is at most one queue
    renewer = Renewer(
        mq,
        get_held_claims=lambda: claims,
        reporter_for_queue=lambda _: reporter,
        report_lost=mark_lost,
        on_fatal_error=lambda error: None,
    )
    for claim in claims:
        if not claim.deadline:
            claim.lease_ms = claim.lease_ms or _ASSUMED_LEASE_MS
            claim.deadline = clock.elapsed() + claim.lease_ms
    renewer.schedule_renewals(claims)
    try:
        renewer.scheduler.start("lease renewal")
        yield [claim.message for claim in claims]
    finally:
        # Do not wait for the thread: a renewal in progress might hang until `mq` is closed.
        renewer.scheduler.stop(timeout=0)
        for claim in claims:
            claim.clear_references()
