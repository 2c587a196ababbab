"""Gives a worker *hints*: which queues might have messages, and which jobs were canceled.

Polling empty queues would waste work, so the dispatcher receives from a queue only after this
module has marked the queue as *ready*.

This module is for workers that open the database themselves. It has three timers, each of which
calls a function at a scheduled time or when the timer is woken:

- The notification timer runs when the store (the database layer) announces a new message or a
  canceled job.
- The missing-queues timer polls for queues that do not exist yet, because the store does not
  announce the creation of a queue.
- The fallback timer polls all queues, in case a notification was lost.

All timers run on the thread that sends the dispatcher's receive requests.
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
"""The polling interval if the store is not notified of other processes' commits."""
_MAX_UNFILTERED: Final = 2
"""Before more queues than this are marked ready, one query finds out which of them have messages.
That saves a receive request for each empty queue."""
_MAX_UNFILTERED_EXACT: Final = 4
"""The same after exact wake-ups. Those queues have a message, so the query would only delay it."""


class StoreHints(QueueHints):
    """Marks queues as ready to receive from, and the worker's jobs as canceled."""

    def __init__(self, mq: BaseMQ, inflight: InFlight, scheduler: TimerScheduler) -> None:
        super().__init__(mq, inflight)
        self._notification_timer = scheduler.add(self._handle_notifications)
        self._missing_queues_timer = scheduler.add(self._check_missing_queues)
        self._fallback_timer = scheduler.add(self._check_all_queues)
        self._fallback_timer.schedule_by(mq.clock.elapsed() + self._wait_ms)
        # `_watcher` collects the store's notifications, and wakes the notification timer.
        # `claim_handle` is a second handle on the database, through which the dispatcher receives.
        # The two are linked: receiving from a queue makes `_watcher` watch that queue.
        self.claim_handle, self._watcher = mq._watch_queues(self._notification_timer.wake)
        self._must_read_cancellations = False
        """Whether a job may have been canceled since the canceled jobs were last read. The flag
        stays set if a read fails, so that the read is retried."""
        self._stopped_claiming = False

    def _handle_notifications(self, now: int) -> None:
        """Handles the store's notifications of new messages and cancellations."""
        # Without notifications from other processes, only frequent polling finds their messages.
        if not self._watcher.receives_commit_notifications():
            self._fallback_timer.schedule_by(now + _POLL_MS)
        if self._stopped_claiming:
            self._watcher.stop_watching_queues()
        elif notified_queues := self._watcher.take_woken_queues():
            is_exact = self._watcher.has_exact_wakeups()
            self._mark_ready(
                notified_queues, _MAX_UNFILTERED_EXACT if is_exact else _MAX_UNFILTERED
            )
        if self._has_received_jobs:  # a plain message cannot be canceled while its handler runs
            # Ignore database errors here. The receive requests will fail too, and log the error.
            with suppress(MqliteError):
                self._apply_cancellations()

    def _apply_cancellations(self) -> None:
        """If a job may have been canceled, reads the canceled ids and marks the affected claims."""
        if self._watcher.take_cancellation_flag(self._lanes):
            self._must_read_cancellations = True
        if not self._must_read_cancellations:
            return
        # Forget the ids from the previous read. They would only matter for jobs that a receive
        # request is about to return. No request is in progress, because this thread sends them.
        self._canceled_job_ids = frozenset()
        if held_claims := self._inflight.held_claims():
            self._read_cancellations(self._mq, wait_ms=0)  # sets `_canceled_job_ids`
            self._mark_canceled(held_claims)
        self._must_read_cancellations = False

    def _mark_ready(self, queues: Collection[str], max_unfiltered: int) -> None:
        """Lets the dispatcher receive from these queues. If there are more than `max_unfiltered`,
        one query first filters out the empty ones."""
        if len(queues) > max_unfiltered:
            with suppress(MqliteError):  # the receive requests will report the error
                queues = self._queues_worth_receiving(queues)
        self._inflight.mark_queues_ready(queues)

    def _queues_worth_receiving(self, queues: Collection[str]) -> list[str]:
        """Returns the queues that have messages, or have just been created or deleted.

        A created or deleted queue is included even if it has no messages, because the dispatcher
        notices the change only by trying to receive from the queue.
        """
        has_messages_by_queue = self._watcher.claimable_by_queue(queues)  # omits missing queues
        worth_receiving = []
        for queue in queues:
            exists = queue in has_messages_by_queue
            existed = queue not in self._missing_queues
            was_created_or_deleted = exists != existed
            if has_messages_by_queue.get(queue) or was_created_or_deleted:
                worth_receiving.append(queue)
        return worth_receiving

    def _check_missing_queues(self, now: int) -> None:
        """Checks whether the missing queues have been created, and schedules the next check."""
        if self._missing_queues and not self._stopped_claiming:
            self._missing_queues_timer.schedule_within_seconds(RECHECK_MS / 1000)
            self._mark_ready([*self._missing_queues], max_unfiltered=0)

    def _check_all_queues(self, now: int) -> int:
        """Checks all queues periodically, in case notifications are lost or never sent. Returns
        the time of the next check."""
        self._must_read_cancellations = True
        self._notification_timer.wake()  # that timer reads the cancellations
        if not self._stopped_claiming:
            self._mark_ready(self._lanes, _MAX_UNFILTERED)
        return now + max(self._wait_ms, _POLL_MS)

    def _watch_cancellations(self) -> None:
        """Starts checking for cancellations. Called when the worker receives its first job."""
        self._notification_timer.wake()

    def on_queue_emptied(self) -> None:
        """Starts polling for any missing queues. Called when a receive request has left its queue
        empty, or has found that the queue does not exist."""
        if self._missing_queues:
            self._missing_queues_timer.schedule_within_seconds(RECHECK_MS / 1000)

    def has_pending_hint(self, queue: str) -> bool:
        return self._watcher.is_woken(queue)

    def forward_unused_wakeups(self) -> None:
        """Passes the notifications that this worker is too busy to act on to other workers.

        The store notifies only one worker of each new message. If a busy worker kept the
        notification, the message would wait although other workers are idle.
        """
        self._watcher.pass_on_wakeups()

    def stop_claiming(self) -> None:
        """Stops watching for new messages, but keeps watching for cancellations."""
        self._stopped_claiming = True
        self._notification_timer.wake()

    def stop(self, timeout: float) -> None:
        self._watcher.close()
