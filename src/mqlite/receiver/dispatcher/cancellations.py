"""A dispatcher learns that jobs were canceled while it has them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, NotFound, Unsupported
from mqlite.model import MAX_WAIT_MS
from mqlite.receiver.backoff import lasting, pause_ms
from mqlite.receiver.claims import Claim
from mqlite.receiver.dispatcher.lease_renewal import Held
from mqlite.receiver.dispatcher.polling import LongPolls
from mqlite.receiver.lanes import QueueLane
from mqlite.requests.jobs import CanceledJobs

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_OLD_BROKER_MS: Final = 1000


class Cancellations(LongPolls):
    """One long poll for all queues, from the first job on. It only spares work: a canceled job
    can be neither renewed nor settled. So its failures are left to claims and renewals to report."""

    def __init__(self, mq: BaseMQ, lanes: Mapping[str, QueueLane], held: Held) -> None:
        super().__init__("cancellations", mq)
        self._lanes = lanes
        self._held = held
        self._known: frozenset[str] = frozenset()

    def look_after(self, claims: Iterable[Claim]) -> None:
        """These are held from now on. The news may have overtaken them."""
        if jobs := [claim for claim in claims if claim.message.job_id]:
            self._cancel(jobs)
            self.start()

    def _listen(self, polls: BaseMQ) -> None:
        failures = 0
        while not self._stopped:
            try:
                self._known, failures = frozenset(self._poll(polls)), 0
            except MqliteError as error:
                if lasting(error) and not isinstance(error, NotFound):
                    return
                failures += 1
                self._pause(pause_ms(failures))
            self._cancel(self._held())

    def _poll(self, polls: BaseMQ) -> list[str]:
        request = CanceledJobs(known=[*self._known], wait_time_ms=MAX_WAIT_MS)
        if len(self._lanes) == 1:
            [request.queue] = self._lanes
            return polls.do(request)
        request.queues = [*self._lanes]
        try:
            return polls.do(request)
        except Unsupported:  # an older broker is asked about one queue at a time
            self._pause(_OLD_BROKER_MS)
            queues = {claim.queue for claim in self._held() if claim.message.job_id}
            return [id_ for queue in queues for id_ in polls.do(CanceledJobs(queue=queue))]

    def _cancel(self, claims: Iterable[Claim]) -> None:
        for claim in claims:
            message = claim.message
            if message.job_id in self._known:
                claim.canceled = True
                if claim.lose():
                    self._lanes[claim.queue].reporter.canceled(message)
