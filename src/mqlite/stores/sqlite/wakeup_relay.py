"""Wakes this process's waiting threads and tasks when another process commits a change for them.

For example, a receiver waits for a message in queue 7:

1. The receiver waits on the *channel* 7. A channel is a queue's id or, from
   `WakeWaiters.FIRST_CHANNEL` up, a number for another event, such as the end of a job.
2. This process hashes the channel to a *bucket* in shared memory. It *arms* the bucket, which
   asks for one wake-up.
3. Another process commits a message to queue 7, and signals the bucket.
4. `WakeupRelay.relay` arms the bucket again, and wakes the receiver.
"""

from __future__ import annotations

from mqlite.clock import Clock
from mqlite.engine.effects import WakeWaiters
from mqlite.stores.due_times import MaintenanceDueTimes
from mqlite.stores.sqlite.processes import wakeups
from mqlite.stores.sqlite.write.committer import Committer
from mqlite.stores.waiters import Waiters


class WakeupRelay:
    """Connects `listener`, which receives the wake-ups, to this process's `waiters`."""

    def __init__(
        self,
        listener: wakeups.WakeupListener,
        committer: Committer,
        waiters: Waiters,
        due_times: MaintenanceDueTimes,
        clock: Clock,
    ) -> None:
        self._listener = listener
        self._committer = committer
        self._waiters = waiters
        self._due_times = due_times
        self._clock = clock

    def request_wakeups(self) -> None:
        """Has other processes signal the channels of all current and future waiters."""
        self._waiters.on_wait = self._listener.arm
        for channel in self._waiters.active_channels():
            self._listener.arm(channel)

    def relay(self, signaled_buckets: list[int]) -> None:
        """Wakes the waiters whose buckets were signaled. Some buckets instead mean that a kind of
        maintenance work has become due."""
        for channel in self._waiters.active_channels():
            if wakeups.bucket_of(channel) in signaled_buckets:
                is_queue = channel < WakeWaiters.FIRST_CHANNEL
                # If no other process waits on this queue, our receiver will probably get the
                # message. So let it take SQLite's write lock without first checking for messages.
                if is_queue and self._listener.is_only_waiter(channel):
                    self._committer.expect_messages(channel)
                self._wake(channel)
        for maintenance_kind, bucket in wakeups.BUCKET_BY_DUE_KIND.items():
            if bucket in signaled_buckets:
                self._due_times.record_due_time(maintenance_kind, self._clock.now())

    def recover_lost_wakeups(self, detection_count: int) -> None:
        """Makes up for wake-ups that may have been lost. If another connection has committed since
        the last call, this wakes the waiters and has maintenance look for due work.

        `detection_count` is the number of times so far that another connection was seen to commit.
        """
        external_commits = self._committer.external_commits
        if detection_count != external_commits.detection_count_at_invalidation:
            self._due_times.invalidate(self._clock.now())
            # Remember the count, for the comparison in the next call.
            external_commits.detection_count_at_invalidation = detection_count
            for channel in self._waiters.active_channels():
                self._wake(channel)

    def _wake(self, channel: int) -> None:
        self._listener.arm(channel)  # requests the channel's next wake-up
        if channel >= WakeWaiters.FIRST_CHANNEL:
            self._waiters.wake_channel(channel)
        else:
            # One receiver is enough, because it wakes the next if it finds more messages.
            self._waiters.wake_one_receiver(channel)
