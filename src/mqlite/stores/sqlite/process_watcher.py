"""Watches the other processes of a file: their commits, wake-ups and deaths.

A thread or task waits on a *channel*: a queue's id, or the number of a `WakeWaiters` such as a job's
end. Channels are hashed to *buckets* of flags in shared memory. This process *arms* a bucket to
request a wake-up, and another process *rings* the bucket after a commit (`processes/wakeups.py`).

A send inside an application's own transaction (an *outbox* send) cannot ring after the commit,
because the application commits later, without mqlite. It can only *announce* that a commit is
coming. The watcher then polls more often for a while.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from math import inf
from time import monotonic
from typing import Final

from mqlite.clock import Clock
from mqlite.engine.state import lease_expiry
from mqlite.engine.steps import Operation, WakeWaiters
from mqlite.errors import MqliteError, Unavailable
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.deadlines import MaintenanceDueTimes
from mqlite.stores.sqlite import external_commits as foreign_commits
from mqlite.stores.sqlite.processes import board, wakeups
from mqlite.stores.sqlite.processes.membership import ProcessCoordinator
from mqlite.stores.sqlite.write.committer import Committer
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S
from mqlite.stores.waiters import Waiters

FASTEST_POLL_S: Final = 0.0005
FAST_POLL_S: Final = 0.005
"""After an announcement, the pause between polls grows from `FASTEST_POLL_S` to this."""
POLL_INTERVAL_S: Final = 0.05
"""The normal pause between polls, while no commit has been announced."""
_IDLE_FACTOR: Final = 8
"""The pause grows by this factor once the file has been idle for `_QUIET_S`."""
_QUIET_S: Final = 1.0
FAST_POLL_DURATION_S: Final = 1.0
"""How long polls stay frequent after a commit was announced."""
_NO_IDLING_S: Final = 30.0
"""How long an announced commit prevents slow polling. A rollback is never announced, so the wait
needs a limit."""
FALLBACK_WAKE_INTERVAL_S: Final = 1.0
"""How often waiters are woken after other processes' commits, in case a wake-up was lost."""
_DEAD_PROCESS_CHECK_S: Final = 0.2
_LOCK_WAIT_S: Final = 0.5
"""How long a poll waits for locks. It is short, because a waiting poll cannot check the files."""


class ProcessWatcher:
    """Polls for other processes' work.

    - `exclusive` locks this process's writer connection.
    - `check_files` returns whether the database is still at its path.
    - `deadlines` caches when maintenance is next due. (A `deadline` ends a wait for a lock.)
    - `committer.external_commits.seen` grows whenever a check finds new commits of other connections.
    """

    def __init__(
        self,
        membership: ProcessCoordinator,
        committer: Committer,
        exclusive: Callable[[float], AbstractContextManager[None]],
        check_files: Callable[[], bool],
        waiters: Waiters,
        deadlines: MaintenanceDueTimes,
        clock: Clock,
        logger: logging.Logger,
    ) -> None:
        self._membership = membership
        self._listener = membership.listener
        self._committer = committer
        self._foreign = committer.external_commits
        self._exclusive = exclusive
        self._check_files = check_files
        self._waiters = waiters
        self._deadlines = deadlines
        self._clock = clock
        self._logger = logger
        self._collected_up_to = 0
        """The value of `external_commits.seen` when the effects of outbox sends were last published."""
        # Monotonic times: when a commit was last announced, when waiters are next woken in case a
        # wake-up was lost, and when to next look for dead processes.
        self._announced_at = self._fallback_wake_at = self._check_dead_at = float("-inf")
        self._no_idling_until = float("-inf")
        # The number of commits at the previous poll, and when the file was last seen to be busy.
        self._commits, self._last_busy_at = 0, monotonic()
        self._idle = False
        """Whether the file has been quiet for `_QUIET_S`, so that polling may slow down."""
        self._stopped = False
        self._thread: threading.Thread | None = None

    def poll(
        self, wait_s: float = DEFAULT_LOCK_TIMEOUT_S, *, force_all_checks: bool = True
    ) -> None:
        """Catches up with the other processes. Unless `force_all_checks` is set, the expensive checks run
        only at intervals. Raises Unavailable."""
        if not self._check_files():
            return
        now = monotonic()
        deadline = now + wait_s
        with self._exclusive(deadline):
            self._committer.detect_external_commits(deadline)
            seen = self._foreign.detection_count
            if seen != self._collected_up_to:
                self._publish_outbox_effects(deadline)
                self._collected_up_to = seen
        if force_all_checks or now >= self._fallback_wake_at or not self._listener.is_listening:
            self._fallback_wake_at = now + FALLBACK_WAKE_INTERVAL_S
            self._wake_after_commits(seen)
        if force_all_checks or now >= self._check_dead_at:
            self._check_dead_at = now + _DEAD_PROCESS_CHECK_S
            # Find dead processes that held leases on messages. Without the watcher thread, read
            # each process's registration file, instead of trusting the list in shared memory.
            for mark in self._membership.find_dead_lease_holders(
                read_slot_files=self._thread is None
            ):
                self.end_leases_of(mark, deadline)

    def end_leases_of(self, mark: str, deadline: float) -> None:
        """Ends the leases of a dead process, so that its messages are delivered again.

        `mark` is the text that identifies the process in its lease tokens; if it is empty, all
        leases end. On a full disk they are left to expire, so that the database can still be
        opened and its queues drained.
        """
        try:
            while self._run(lease_expiry.recover(mark), deadline) >= lease_expiry.CHUNK_ROWS:
                pass
        except Unavailable as error:
            if error.reason != "disk_full":
                raise

    def _publish_outbox_effects(self, deadline: float) -> None:
        """Publishes the *effects* (wake-ups and events) that outbox sends have stored in the
        database."""
        only_process = not self._membership.shared_state.numbers[board.OTHER_PROCESS_JOINED]
        # `seen` counts the first check too, so a value above 1 means a real commit. If no other
        # mqlite process has opened the file, an application's connection made that commit.
        # `collect` warns if that connection might run unsafe checkpoints of its own.
        collect = self._foreign.collect_effects_operation(
            is_application_commit=only_process and self._foreign.detection_count > 1
        )
        while (
            rows := self._committer.run_in_own_transaction(collect, deadline)
        ) >= foreign_commits.MAX_EFFECT_ROWS:
            pass
        if rows:
            # Poll quickly for a while, because more commits may follow from a program that cannot
            # announce them.
            self._announced_at = monotonic()
            self._no_idling_until = float("-inf")

    def _run(self, operation: Operation[int], deadline: float) -> int:
        """Runs the operation, taking SQLite's write lock only if it has to write."""
        operation.try_without_write_lock = True
        with self._exclusive(deadline):
            return self._committer.run_in_own_transaction(operation, deadline)

    def _wake_after_commits(self, seen: int) -> None:
        """If another connection has committed since the last call, invalidates the cached deadlines
        and wakes the waiters on every channel, in case a wake-up was lost."""
        if seen != self._foreign.detection_count_at_invalidation:
            self._deadlines.invalidate(self._clock.now())
            self._foreign.detection_count_at_invalidation = seen
            for channel in self._waiters.active_channels():
                self._wake(channel)

    def _wake(self, channel: int) -> None:
        """Wakes this process's waiters on the channel, and arms it for the next wake-up. Channels
        from `WakeWaiters.FIRST` up are signals, and the lower ones are queues."""
        self._listener.arm(channel)
        if channel >= WakeWaiters.FIRST:
            self._waiters.wake_channel(channel)
        else:
            self._waiters.wake_one_receiver(
                channel
            )  # a receiver that finds more messages wakes the next

    def start(self) -> None:
        """Starts the thread that listens for wake-ups and polls."""
        self._membership.listen()
        self._waiters.on_wait = self._listener.arm
        for channel in self._waiters.active_channels():
            self._listener.arm(channel)
        self._thread = new_daemon_thread(self._loop, "mqlite-watch")
        self._thread.start()

    def stop(self) -> None:
        self._stopped = True
        if self._thread is not None:
            self._membership.interrupt_listener()
            self._thread.join()
            self._membership.record_heartbeat(False)

    def _loop(self) -> None:
        polled_at = monotonic()
        while not self._stopped:
            self._listener.wait(max(polled_at + self._pause() - monotonic(), 1e-4))
            try:
                self._relay_wakeups()
                if monotonic() >= polled_at + self._pause() and not self._stopped:
                    self._membership.record_heartbeat()
                    polled_at = monotonic()
                    # This poll detects a moved or deleted file, so operations need not check.
                    self._committer.next_file_check_at_s = inf
                    self.poll(_LOCK_WAIT_S, force_all_checks=False)
                    self._slow_down_if_quiet(polled_at)
            except MqliteError as error:
                self._logger.debug("could not check for other processes' commits: %s", error)
            except Exception:
                self._logger.exception("could not check for other processes' commits")

    def _slow_down_if_quiet(self, now: float) -> None:
        """Slows the polling while the file is quiet. Operations then check the files themselves."""
        previous_commits, self._commits = self._commits, self._committer.commit_count
        # Any commit keeps a busy file busy. An idle file (`_idle` counts as 1) needs two commits,
        # because a single one might be only a worker's heartbeat.
        if self._commits - previous_commits > self._idle or not self._listener.is_listening:
            self._last_busy_at = now
        self._idle = now - self._last_busy_at >= _QUIET_S
        if self._idle:
            self._committer.next_file_check_at_s = now + POLL_INTERVAL_S

    def _relay_wakeups(self) -> None:
        """Passes wake-ups from other processes on to this process's waiters and deadlines."""
        rung_buckets = self._listener.take_signaled_buckets()
        if not rung_buckets:
            return
        for channel in self._waiters.active_channels():
            if wakeups.bucket_of(channel) in rung_buckets:
                # If no other process waits on this queue, our receiver will probably get the
                # message, so let it take SQLite's write lock without looking first.
                if channel < WakeWaiters.FIRST and self._listener.is_only_waiter(channel):
                    self._committer.expect_messages(channel)
                self._wake(channel)
        for kind, bucket in wakeups.BUCKET_BY_DUE_KIND.items():
            if bucket in rung_buckets:
                self._deadlines.record_due_time(kind, self._clock.now())
        if wakeups.OUTBOX_BUCKET in rung_buckets:
            self._announced_at = monotonic()
            self._no_idling_until = self._announced_at + _NO_IDLING_S

    def _pause(self) -> float:
        """Returns the pause between polls. After an announcement it is an eighth of the time since
        then, so that the added latency stays small compared with the transaction's duration."""
        since_announced_s = monotonic() - self._announced_at
        if since_announced_s < FAST_POLL_DURATION_S:
            return max(FASTEST_POLL_S, min(since_announced_s / 8, FAST_POLL_S))
        slow = self._idle and monotonic() >= self._no_idling_until
        return POLL_INTERVAL_S * _IDLE_FACTOR if slow else POLL_INTERVAL_S
