"""Keeps jobs apart that have repeatedly died together with their worker.

Kubernetes kills every process of a container that reaches its memory limit, so no supervisor is
left to blame the job that caused it. All of the worker's jobs would return together, and die
together until they had no attempts left.

A message is a *suspect* if its last two failures were lost leases. One loss proves nothing, because
machines fail for many reasons. A worker holds only one suspect at a time. It releases the others,
because a message that waited in the worker would also lose an attempt at the next kill.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, NotFound
from mqlite.receiver.job_log_attributes import log_extra_for
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, ClaimState
from mqlite.runtime.locks import new_lock
from mqlite.types.activity import LEASE_EXPIRED_ERROR

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_LOSSES_OF_A_SUSPECT: Final = 2
_MIN_DELAY_MS: Final = 1000
_MAX_DELAY_MS: Final = 30_000


def find_suspects(mq: BaseMQ, batches: Sequence[Batch]) -> dict[Batch, Claim]:
    """Returns the batches that have a suspect, each with one of its suspects."""
    suspects = {}
    try:
        for batch in batches:
            for claim in batch.claims:
                if claim.message.failure_count >= _LOSSES_OF_A_SUSPECT and _is_suspect(mq, claim):
                    suspects[batch] = claim
                    break
    except MqliteError as error:  # Jobs must run even if their history is unavailable.
        log.debug("cannot read the failures of a message: %s", error)
    return suspects


def _is_suspect(mq: BaseMQ, claim: Claim) -> bool:
    with suppress(NotFound):
        latest = mq.failures(claim.queue, claim.lease[0])[:_LOSSES_OF_A_SUSPECT]
        return [each.error for each in latest] == [LEASE_EXPIRED_ERROR] * _LOSSES_OF_A_SUSPECT
    return False


class SuspectGate:
    """Admits one suspect at a time, across all pools of a worker."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._admitted: Claim | None = None
        self._admitted_at_ms = 0

    def try_admit(self, claim: Claim) -> bool:
        with self._lock:
            if self._admitted is not None and self._admitted.state is ClaimState.HELD:
                return False
            self._admitted, self._admitted_at_ms = claim, claim.now()
        text = "%s has lost its worker twice in a row; running it apart from other such jobs"
        log.warning(text, claim, extra=log_extra_for(claim.message))
        return True

    def release_delay_s(self, now: int) -> float:
        """Returns how long a refused suspect stays in its queue. The delay grows while the admitted
        one runs, and varies so that the refused ones do not return together."""
        delay_ms = min(max((now - self._admitted_at_ms) // 4, _MIN_DELAY_MS), _MAX_DELAY_MS)
        return random.randint(delay_ms, 2 * delay_ms) / 1000
