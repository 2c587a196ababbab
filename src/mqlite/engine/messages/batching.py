"""Batches concurrent completions and claims on a remote store.

Each operation here has a `Merge`, with which the store can combine it with similar operations into
one. Each caller still gets its own result.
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
    alone = _complete_one(queue_name, (seq, token))
    alone.name = "complete"
    alone.merge = Merge(("complete", queue_name), (queue_name, (seq, token)), _complete_each)
    return alone


def _complete_each(items: Sequence[tuple[str, Lease]]) -> Operation[list[LockLost | None]]:
    return _complete(items[0][0], [lease for _, lease in items])


@operation(settles=True)
def _complete_one(queue_name: str, lease: Lease) -> Steps[None]:
    [lost] = yield from _complete(queue_name, [lease]).start()
    if lost is not None:
        raise lost


@operation(settles=True)
def _complete(queue_name: str, leases: Sequence[Lease]) -> Steps[list[LockLost | None]]:
    done = yield from settle_batch.complete_batch(queue_name, leases).start()
    return [None if each.ok else settle.lock_lost(each.seq_number) for each in done]


def claim_one(
    queue_name: str, *, remote: bool, on_claimed: ClaimCallback | None = None
) -> Operation[ClaimedMessages]:
    """Like `receive.claim` for one message, but can be batched with concurrent claims."""
    alone = receive.claim(queue_name, 1, remote=remote, on_claimed=on_claimed)
    item = (queue_name, remote, on_claimed)
    alone.merge = Merge(("claim", queue_name, remote), item, _claim_each)
    return alone


def _claim_each(items: Sequence[tuple[str, bool, ClaimCallback | None]]) -> Operation[Shares]:
    queue_name, remote, _ = items[0]
    return _claim(queue_name, remote, [on_claimed for _, _, on_claimed in items])


class Shares(list[ClaimedMessages]):
    """The result of a batched claim: one `ClaimedMessages` for each caller."""

    def recheck(self, now: int) -> Shares:
        """See `ClaimedMessages.recheck`."""
        return Shares(share.recheck(now) for share in self)


@operation()
def _claim(queue_name: str, remote: bool, takers: Sequence[ClaimCallback | None]) -> Steps[Shares]:
    found = yield from receive.claim(queue_name, len(takers), remote=remote).start()
    shares = Shares(_share(found, at) for at in range(len(takers)))
    for on_claimed, share in zip(takers, shares, strict=True):
        if on_claimed is not None:
            on_claimed(share)
    return shares


def _share(claimed: ClaimedMessages, at: int) -> ClaimedMessages:
    """Returns the message at index `at` as the result of a separate claim, which is empty if too
    few messages were claimed."""
    share = ClaimedMessages(claimed[at : at + 1], queue_id=claimed.queue_id)
    share.visible_at = {each.seq_number: claimed.visible_at[each.seq_number] for each in share}
    return share
