"""Remembers how recent operations went, so that the next ones need fewer round trips.

Nothing here decides a result. A wrong expectation only costs time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from typing import Final

from mqlite.stores.postgres.catalog_view import RestartOperation

_HITS_TO_TRUST_AGAIN: Final = 8
"""A wrong guess repeats its operation, so guessing pays only if misses are rare."""
_COMPLETIONS_AFTER_GROUP: Final = 16
_MISSES_BEFORE_SKIPPING: Final = 3
_TRY_EVERY: Final = 8


class WrongGuess(RestartOperation):
    """A statement's outcome was not the usual one; see `Tx.query_expecting`."""


class RecentJobs:
    """What kind of jobs one queue has completed lately."""

    def __init__(self) -> None:
        self._completions_left_for_groups = 0
        self._misses_in_a_row = 0

    @property
    def may_have_groups(self) -> bool:
        return self._completions_left_for_groups > 0

    def note_group(self) -> None:
        if not self.may_have_groups:  # That explains the misses.
            self._misses_in_a_row = 0
        self._completions_left_for_groups = _COMPLETIONS_AFTER_GROUP

    def should_try_fast_path(self) -> bool:
        """A queue that has only jobs with limits or parents tries it just now and then."""
        if (
            self._misses_in_a_row < _MISSES_BEFORE_SKIPPING
            or not self._misses_in_a_row % _TRY_EVERY
        ):
            return True
        self._misses_in_a_row += 1
        return False

    def note_fast_path(self, completed_count: int) -> None:
        self._completions_left_for_groups -= 1
        self._misses_in_a_row = 0 if completed_count else self._misses_in_a_row + 1


class Guesses:
    """A store's connections share this without a lock, because a race only spoils a guess."""

    def __init__(self) -> None:
        self.jobs_by_queue: defaultdict[int, RecentJobs] = defaultdict(RecentJobs)
        self._missing_hits: dict[Hashable, int] = {}

    def is_trusted(self, key: Hashable) -> bool:
        return not self._missing_hits.get(key)

    def record(self, key: Hashable, *, was_usual: bool) -> None:
        if not was_usual:
            self._missing_hits[key] = _HITS_TO_TRUST_AGAIN
        elif missing := self._missing_hits.get(key):
            self._missing_hits[key] = missing - 1
