"""The position of a bulk action, which the client carries from one step to the next."""

from __future__ import annotations

import base64
import zlib
from itertools import accumulate, pairwise
from typing import Final

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.types.integers import MAX_INT64

_MAX_DECODED_BYTES: Final = 16 * 1024 * 1024


class Bound(msgspec.Struct):
    """What one step of a dry run has counted. A run within it changes nothing else.

    It lists sequence numbers, because no row records since when it has matched a filter. Each step
    has a bound of its own, so that no request grows with the number of matches.
    """

    counted: list[int]
    parents: list[int]
    """The waiting parents through which a retry has found counted children."""
    is_last: bool
    """Whether the dry run has ended with this step."""


class BulkCursor(msgspec.Struct):
    """Every number but `started_at` is a sequence number."""

    highest_seq: int
    """The action ignores what was sent after its start."""
    position: int = 0
    """The scan continues after this number."""
    decided: list[int] = []
    """The jobs beyond `position` that the scan must skip; see `bulk_selection`."""
    pending: list[int] = []
    """What was chosen, and is not changed yet."""
    needed: list[int] = []
    """The chosen jobs that a delete returns to, once the pending ones no longer need them."""
    started_at: int = 0
    """Durations before now count from this time, so that a period does not move between steps."""
    bound: Bound | None = None

    @property
    def has_work(self) -> bool:
        return bool(self.pending or self.needed)

    @property
    def is_at_end(self) -> bool:
        return self.position >= self.highest_seq and not self.has_work

    def encode(self) -> str:
        """Returns "" at the end of the action."""
        if self.is_at_end:
            return ""
        lists = [
            [self.highest_seq, self.position, self.started_at],
            self.decided,
            self.pending,
            self.needed,
        ]
        if self.bound:
            lists += [self.bound.counted, self.bound.parents, [int(self.bound.is_last)]]
        # Differences between neighbours repeat, and so compress well.
        differences = [[b - a for a, b in pairwise([0, *seqs])] for seqs in lists]
        return base64.urlsafe_b64encode(zlib.compress(msgspec.json.encode(differences))).decode()

    @classmethod
    def decode(cls, text: str) -> BulkCursor:
        """Raises InvalidArgument."""
        try:
            data = zlib.decompressobj().decompress(
                base64.urlsafe_b64decode(text), _MAX_DECODED_BYTES
            )
            lists = [
                [*accumulate(each)] for each in msgspec.json.decode(data, type=list[list[int]])
            ]
            (highest_seq, position, started_at), decided, pending, needed, *of_bound = lists
            bound = None
            if of_bound:
                counted, parents, [is_last] = of_bound
                bound = Bound(counted, parents, bool(is_last))
            if all(0 <= seq < MAX_INT64 for seqs in lists for seq in seqs):
                return cls(highest_seq, position, decided, pending, needed, started_at, bound)
        except (ValueError, zlib.error, msgspec.DecodeError):
            pass
        raise InvalidArgument(
            "cursor must be one that an earlier step returned; start the action again"
        )


def read_bound(text: str) -> Bound | None:
    """Returns None for a cursor without a bound, which includes those of other phases of a delete."""
    try:
        return BulkCursor.decode(text).bound
    except InvalidArgument:
        return None
