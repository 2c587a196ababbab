"""Wakes this process's waiting threads and tasks when another process commits a change for them.

A channel below `WakeWaiters.FIRST_CHANNEL` is a queue's id, and stands for a new message in that
queue. The higher channels stand for other events, such as the end of a job.

For example, a receiver waits for a message in queue 7:

1. This process *arms* its flag in the bucket of channel 7. An armed flag requests one wake-up.
2. Another process commits a message to queue 7, and marks the armed flag as *signaled*.
3. This process notices the signaled flag, and calls `WakeupRelay.relay`.
4. `relay` arms the flag again for the next message, and wakes the receiver.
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
        """Arms the flag of every current waiter, and of every waiter that arrives later."""
        self._waiters.on_wait = self._listener.arm
        for channel in self._waiters.active_channels():
            self._listener.arm(channel)

    def relay(self, signaled_buckets: list[int]) -> None:
        """Wakes the waiters of the signaled buckets, and notes which maintenance work is due."""
        for channel in self._waiters.active_channels():
            if wakeups.bucket_of(channel) in signaled_buckets:
                is_queue = channel < WakeWaiters.FIRST_CHANNEL
                # A receiver normally checks for messages before it takes SQLite's write lock. If
                # no other process competes for the new message, the receiver can skip that check.
                if is_queue and self._listener.is_only_waiter(channel):
                    self._committer.expect_messages(channel)
                self._wake(channel)
        # Timed maintenance work, such as expiring leases, has its own buckets. Another process
        # signals such a bucket to make this process look for that kind of work.
        for maintenance_kind, bucket in wakeups.BUCKET_BY_DUE_KIND.items():
            if bucket in signaled_buckets:
                self._due_times.record_due_time(maintenance_kind, self._clock.now())

    def recover_lost_wakeups(self, detection_count: int) -> None:
        """Wakes the waiters of every channel if another connection has committed since the last
        call. This is a fallback, in case the wake-up for that commit never arrived.

        The caller regularly checks for commits by other connections. `detection_count` is the
        number of checks so far that have found a new commit.
        """
        # Such a commit may also have added maintenance work, which outdates the due times.
        has_new_commit = self._committer.due_times.reset_if_outdated(detection_count)
        if has_new_commit:
            for channel in self._waiters.active_channels():
                self._wake(channel)

    def _wake(self, channel: int) -> None:
        self._listener.arm(channel)  # requests the channel's next wake-up
        if channel >= WakeWaiters.FIRST_CHANNEL:
            self._waiters.wake_channel(channel)
        else:
            # One receiver is enough: if more messages remain, that receiver wakes another.
            self._waiters.wake_one_receiver(channel)
