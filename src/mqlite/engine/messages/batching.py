"""Batches concurrent completions and claims on a remote store.

Each public function here returns an operation that has a `Merge`. With it, the store can replace
several similar operations by one, and still give each of them its own result. `Merge` takes three
arguments:

- a key, which must be equal for operations to be batched together;
- an item, which holds this operation's arguments;
- a function that builds the batched operation from all the items.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `start()` runs another operation within the current transaction.
"""

from __future__ import annotations

from collections.abc import Sequence

from mqlite.engine.messages import receive, settle, settle_batch
from mqlite.engine.messages.claimed import ClaimedMessages
from mqlite.engine.messages.receive import ClaimCallback
from mqlite.engine.steps import Merge, Operation, Steps, operation
from mqlite.errors import LockLost
from mqlite.types.messages import Lease


def complete(queue_name: str, seq: int, token: str) -> Operation[None]:
    """Like `settle.complete`, but runs as a batch of one, for which a remote store usually needs
    fewer round trips."""
    single = _complete_one(queue_name, (seq, token))
    single.name = "complete"
    single.merge = Merge(("complete", queue_name), (queue_name, (seq, token)), _merge_completions)
    return single


def _merge_completions(items: Sequence[tuple[str, Lease]]) -> Operation[list[LockLost | None]]:
    """Each item is a queue name, which is the same for all, and a lease: a claimed message's
    sequence number and lock token."""
    return _complete(items[0][0], [lease for _, lease in items])


@operation(settles=True)
def _complete_one(queue_name: str, lease: Lease) -> Steps[None]:
    [error] = yield from _complete(queue_name, [lease]).start()
    if error is not None:
        raise error


@operation(settles=True)
def _complete(queue_name: str, leases: Sequence[Lease]) -> Steps[list[LockLost | None]]:
    """Completes the leases, and returns None or an error for each."""
    results = yield from settle_batch.complete_batch(queue_name, leases).start()
    return [None if each.ok else settle.lock_lost(each.seq_number) for each in results]


def claim_one(
    queue_name: str, *, remote: bool, on_claimed: ClaimCallback | None = None
) -> Operation[ClaimedMessages]:
    """Like `receive.claim` for one message, but can be batched with concurrent claims."""
    single = receive.claim(queue_name, 1, remote=remote, on_claimed=on_claimed)
    item = (queue_name, remote, on_claimed)
    single.merge = Merge(("claim", queue_name, remote), item, _merge_claims)
    return single


def _merge_claims(items: Sequence[tuple[str, bool, ClaimCallback | None]]) -> Operation[Shares]:
    queue_name, remote, _ = items[0]
    return _claim(queue_name, remote, [on_claimed for _, _, on_claimed in items])


class Shares(list[ClaimedMessages]):
    """The result of a batched claim: one `ClaimedMessages` for each claim in the batch."""

    def recheck(self, now: int) -> Shares:
        """See `ClaimedMessages.recheck`."""
        return Shares(share.recheck(now) for share in self)


@operation()
def _claim(
    queue_name: str, remote: bool, callbacks: Sequence[ClaimCallback | None]
) -> Steps[Shares]:
    """Claims up to one message for each entry of `callbacks`, and passes each callback its share of
    the result."""
    claimed = yield from receive.claim(queue_name, len(callbacks), remote=remote).start()
    shares = Shares(_share(claimed, index) for index in range(len(callbacks)))
    for on_claimed, share in zip(callbacks, shares, strict=True):
        if on_claimed is not None:
            on_claimed(share)
    return shares


def _share(claimed: ClaimedMessages, index: int) -> ClaimedMessages:
    """Returns the message at index `index` as the result of a separate claim, which is empty if too
    few messages were claimed."""
    share = ClaimedMessages(claimed[index : index + 1], queue_id=claimed.queue_id)
    share.visible_at = {each.seq_number: claimed.visible_at[each.seq_number] for each in share}
    return share
