"""Batches concurrent completions and claims on a remote store.

Each public function here returns an operation that has a `MergeSpec`. With it, the store can replace
several similar operations by one, and still give each of them its own result. `MergeSpec` takes three
arguments:

- a key, which must be equal for operations to be batched together;
- an item, which holds this operation's arguments;
- a function that builds the batched operation from all the items.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `create_steps()` runs another operation within the current transaction.
"""

from __future__ import annotations

from collections.abc import Sequence

from mqlite.engine.messages import receive, settle, settle_batch
from mqlite.engine.messages.claimed import ClaimedMessages
from mqlite.engine.messages.receive import ClaimCallback
from mqlite.engine.steps import MergeSpec, Operation, OperationSteps, operation
from mqlite.errors import LockLost
from mqlite.types.messages import Lease


def mergeable_complete(queue_name: str, seq: int, token: str) -> Operation[None]:
    """Like `settle.mergeable_complete`, but runs as a batch of one, for which a remote store usually needs
    fewer round trips."""
    single = _complete_one(queue_name, (seq, token))
    single.name = "complete"
    single.merge_spec = MergeSpec(
        ("complete", queue_name), (queue_name, (seq, token)), _merge_completions
    )
    return single


def _merge_completions(items: Sequence[tuple[str, Lease]]) -> Operation[list[LockLost | None]]:
    """Each item is a queue name, which is the same for all, and a lease: a claimed message's
    sequence number and lock token."""
    return _complete(items[0][0], [lease for _, lease in items])


@operation(is_settlement=True)
def _complete_one(queue_name: str, lease: Lease) -> OperationSteps[None]:
    [error] = yield from _complete(queue_name, [lease]).create_steps()
    if error is not None:
        raise error


@operation(is_settlement=True)
def _complete(queue_name: str, leases: Sequence[Lease]) -> OperationSteps[list[LockLost | None]]:
    """Completes the leases, and returns None or an error for each."""
    results = yield from settle_batch.complete_batch(queue_name, leases).create_steps()
    return [None if each.ok else settle.lock_lost_error(each.seq_number) for each in results]


def mergeable_claim_one(
    queue_name: str, *, remote: bool, on_claimed: ClaimCallback | None = None
) -> Operation[ClaimedMessages]:
    """Like `receive.claim` for one message, but can be batched with concurrent claims."""
    single = receive.claim(queue_name, 1, remote=remote, on_claimed=on_claimed)
    item = (queue_name, remote, on_claimed)
    single.merge_spec = MergeSpec(("claim", queue_name, remote), item, _merge_claims)
    return single


def _merge_claims(
    items: Sequence[tuple[str, bool, ClaimCallback | None]],
) -> Operation[MergedClaimResults]:
    queue_name, remote, _ = items[0]
    return _claim(queue_name, remote, [on_claimed for _, _, on_claimed in items])


class MergedClaimResults(list[ClaimedMessages]):
    """The result of a batched claim: one `ClaimedMessages` for each claim in the batch."""

    def check_leases_after_commit(self, now: int) -> MergedClaimResults:
        """See `ClaimedMessages.check_leases_after_commit`."""
        return MergedClaimResults(share.check_leases_after_commit(now) for share in self)


@operation()
def _claim(
    queue_name: str, remote: bool, callbacks: Sequence[ClaimCallback | None]
) -> OperationSteps[MergedClaimResults]:
    """Claims up to one message for each entry of `callbacks`, and passes each callback its share of
    the result."""
    claimed = yield from receive.claim(queue_name, len(callbacks), remote=remote).create_steps()
    shares = MergedClaimResults(_share(claimed, index) for index in range(len(callbacks)))
    for on_claimed, share in zip(callbacks, shares, strict=True):
        if on_claimed is not None:
            on_claimed(share)
    return shares


def _share(claimed: ClaimedMessages, index: int) -> ClaimedMessages:
    """Returns the message at index `index` as the result of a separate claim, which is empty if too
    few messages were claimed."""
    share = ClaimedMessages(claimed[index : index + 1], queue_id=claimed.queue_id)
    share.visible_at_by_seq = {
        each.seq_number: claimed.visible_at_by_seq[each.seq_number] for each in share
    }
    return share
