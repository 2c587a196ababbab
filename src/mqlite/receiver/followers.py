"""Keeps the order of a FIFO group within a batch, for `batch_per_group`.

A receive returns each follower directly behind the previous message of its group.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

from mqlite.receiver.outcomes import RELEASE, Complete, Release
from mqlite.receiver.state import Claim
from mqlite.types.messages import is_follower_token

T = TypeVar("T")


def release_behind_failures(
    results: Iterable[tuple[Claim, T]],
) -> Iterator[tuple[Claim, T | Release]]:
    """Replaces the result of each message that follows one that will not be completed."""
    is_blocked = False
    for claim, result in results:
        _, token = claim.lease
        is_blocked = is_blocked and is_follower_token(token)
        if is_blocked and not claim.settled:
            claim.reply = None
        yield claim, RELEASE if is_blocked else result
        is_blocked |= not isinstance(claim.outcome if claim.settled else result, Complete)
