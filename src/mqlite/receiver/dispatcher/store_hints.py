"""Tells a dispatcher with direct database access which of its queues might have messages.

The dispatcher receives messages for a worker's handlers, and should not poll empty queues. So the
store, the database layer, notifies this module of new messages and canceled jobs. Timers poll for
the changes that the store does not announce, such as the creation of a queue. All timers run on the
thread that sends the receive requests.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError
from mqlite.receiver.dispatcher.hints import RECHECK_MS, QueueHints
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import TimerScheduler

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_POLL_MS: Final = 50
"""The polling interval if the store cannot send notifications."""
_MAX_QUEUES_WITHOUT_PRECHECK: Final = 2
"""If the store notifies about more queues than this, one query first finds those that have
messages, which saves a receive request for each empty queue."""


class StoreHints(QueueHints):
    """Marks queues as ready to receive from, and leased messages as canceled.

    To *claim* is to receive and lease messages, and a `Claim` is one such message. The base class
    provides `_lanes`, whose keys are the names of the worker's queues, and `_missing_queues`, the
    names of those that do not exist.
    """

    def __init__(self, mq: BaseMQ, inflight: InFlight, scheduler: TimerScheduler) -> None:
        super().__init__(mq, inflight)
        self._notification_timer = scheduler.add(self._handle_notifications)
        self._missing_queues_timer = scheduler.add(self._check_missing_queues)
        self._fallback_timer = scheduler.add(self._check_all_queues)
        self._fallback_timer.schedule_by(mq.clock.elapsed() + self._wait_ms)
        # `_watcher` collects the store's notifications. It learns which queues to watch from the
        # receive requests, which the dispatcher must send through `claim_handle`.
        self.claim_handle, self._watcher = mq._watch_queues(self._notification_timer.wake)
        self._must_read_cancellations = False
        """Stays set after a failed read, so that the next run of the timer tries again."""
        self._stopped_claiming = False

    def _handle_notifications(self, now: int) -> None:
        """Handles the store's notifications of new messages and cancellations."""
        # Poll if the store cannot send notifications.
        if not self._watcher.receives_commit_notifications():
            self._fallback_timer.schedule_by(now + _POLL_MS)
        if self._stopped_claiming:
            self._watcher.stop_watching_queues()
        elif notified_queues := self._watcher.take_woken_queues():
            self._mark_ready(notified_queues)
        if self._has_received_jobs:
            with suppress(MqliteError):  # receive requests and renewals will report an outage
                self._apply_cancellations()

    def _apply_cancellations(self) -> None:
        """If a job may have been canceled, reads the canceled ids and marks the affected claims."""
        if self._watcher.take_cancellation_flag(self._lanes):
            self._must_read_cancellations = True
        if not self._must_read_cancellations:
            return
        # The ids of canceled jobs are kept in case a receive request in progress returns one of
        # those jobs. This thread sends the requests, so none is in progress, and the old ids can
        # be dropped.
        self._canceled_job_ids = frozenset()
        if held_claims := self._inflight.held_claims():
            self._read_cancellations(self._mq, wait_ms=0)
            self._mark_canceled(held_claims)
        self._must_read_cancellations = False

    def _mark_ready(
        self, queues: Collection[str], max_without_precheck: int = _MAX_QUEUES_WITHOUT_PRECHECK
    ) -> None:
        """Lets the dispatcher receive from these queues. If there are more than
        `max_without_precheck`, one query first filters out the empty ones."""
        if len(queues) > max_without_precheck:
            with suppress(MqliteError):  # the receive requests will report the error
                queues = self._queues_worth_receiving(queues)
        self._inflight.mark_queues_ready(queues)

    def _queues_worth_receiving(self, queues: Collection[str]) -> list[str]:
        """Returns the queues that have messages, or have just been created or deleted. Receiving
        from such a queue is how the dispatcher notices and logs its creation or deletion."""
        has_messages_by_queue = self._watcher.claimable_by_queue(queues)  # omits missing queues
        worth_receiving = []
        for queue in queues:
            exists = queue in has_messages_by_queue
            existed = queue not in self._missing_queues
            if has_messages_by_queue.get(queue) or exists != existed:
                worth_receiving.append(queue)
        return worth_receiving

    def _check_missing_queues(self, now: int) -> None:
        """Checks whether the missing queues have been created, and schedules the next check."""
        if self._missing_queues and not self._stopped_claiming:
            self._missing_queues_timer.schedule_within_seconds(RECHECK_MS / 1000)
            self._mark_ready([*self._missing_queues], max_without_precheck=0)

    def _check_all_queues(self, now: int) -> int:
        """Checks all queues periodically, in case notifications are lost or never sent. Returns
        the time of the next check."""
        self._must_read_cancellations = True
        self._notification_timer.wake()
        if not self._stopped_claiming:
            self._mark_ready(self._lanes)
        return now + max(self._wait_ms, _POLL_MS)

    def _watch_cancellations(self) -> None:
        self._notification_timer.wake()

    def on_queue_emptied(self) -> None:
        if self._missing_queues:
            self._missing_queues_timer.schedule_within_seconds(RECHECK_MS / 1000)

    def forward_unused_wakeups(self) -> None:
        self._watcher.pass_on_wakeups()

    def stop_claiming(self) -> None:
        self._stopped_claiming = True
        self._notification_timer.wake()

    def stop(self, timeout: float) -> None:
        self._watcher.close()
