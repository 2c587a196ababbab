"""Releases the leases of claims whose response was lost, or came after their leases had ended.

Such a claim may have committed, although no receiver has its messages. The expiry of their leases
would use up an attempt, so a job with a single attempt would fail without having begun.

The store remembers how to undo each such claim, and does so before its next operation that writes.
So the undo survives an outage, and precedes both the claim's retry and this process's maintenance.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from mqlite.clock import Clock
from mqlite.engine.operations import ClaimUndo, Operation

_RECHECK_PAUSES_MS: Final = (1_000, 3_000, 12_000)
"""The pauses after undos that have released nothing. Usually the claim has leased nothing, but the
server may also still be running it."""


class _NextTry(NamedTuple):
    due_at: int
    """In milliseconds of `Clock.elapsed`."""
    pauses_ms: tuple[int, ...]
    """The pauses before the tries that may follow."""


class LostClaims:
    """The undos that one store has yet to run. Threads share it without a lock, because running an
    undo twice is harmless."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._undos: dict[ClaimUndo, _NextTry] = {}

    def add(self, claim: ClaimUndo) -> None:
        delay_ms = min(claim.delay_ms, claim.expires_at - self._clock.now())
        self._undos[claim] = _NextTry(self._clock.elapsed() + delay_ms, _RECHECK_PAUSES_MS)

    @property
    def is_any_due(self) -> bool:
        return bool(self._undos and self._find_due())

    def undo_due(self, run: Callable[[Operation[int]], int]) -> None:
        """Passes each due undo to `run`, which returns how many messages it has released. If `run`
        raises, the undo stays due."""
        for claim, pauses_ms in self._find_due():
            if run(claim.build_undo()) or not pauses_ms:
                self._undos.pop(claim, None)
            else:
                self._undos[claim] = _NextTry(self._clock.elapsed() + pauses_ms[0], pauses_ms[1:])

    def _find_due(self) -> list[tuple[ClaimUndo, tuple[int, ...]]]:
        now = self._clock.elapsed()
        return [
            (claim, pauses_ms)
            for claim, (due_at, pauses_ms) in self._undos.copy().items()
            if due_at <= now
        ]
