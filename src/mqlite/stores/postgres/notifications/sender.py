"""Wakes the waiters in other processes, using PostgreSQL's NOTIFY.

A thread that has committed should not have to wait for the NOTIFY. So that thread only adds its
wake code to a set, and a background thread sends the collected codes in batches.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

import psycopg

from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.notifications.channels import NOTIFY, build_notify_parameters
from mqlite.stores.postgres.notifications.outages import OutageTracker

_SHORTEST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.02
"""The sender pauses after each batch, because every NOTIFY costs a commit and wakes the listening
processes. The first pause is the shortest. While more than one code arrives for each
`_SHORTEST_PAUSE_S` of a pause, the next pause is twice as long, up to the longest.

The rate must decide. Even a slow sender adds some code during the longest pause, and would
otherwise never get a short pause again after a burst."""


class NotificationSender:
    """Collects wake codes from any thread, and sends them on the thread that calls `run`."""

    def __init__(
        self,
        common_channel: str,
        private_channel: str,
        run_on_pooled_connection: Callable[[Callable[[Connection], object]], object],
        outages: OutageTracker,
        stopped: threading.Event,
    ) -> None:
        self.must_interrupt_listener = False
        """Set this to wake the listener, which is this process's thread that waits for
        notifications. The sender then notifies `private_channel`, on which that thread listens."""
        self.has_work = InterruptibleEvent()
        """Wakes `run`. Set it after setting `must_interrupt_listener` or `stopped`."""
        self.session_pid = 0
        """The id of the server process that sent the latest batch, by which the listener recognizes
        this process's own notifications. A pooler invents the id, so none is recognized there."""
        self._common_channel = common_channel
        self._private_channel = private_channel
        self._run_on_pooled_connection = run_on_pooled_connection
        self._outages = outages
        self._stopped = stopped
        self._unsent_codes: set[str] = set()
        self._arrival_count = 0
        """Counts the codes since the pause began, with repeats. A race only makes it too low."""

    def wake_one_receiver(self, queue_id: int) -> None:
        self.send_soon(str(queue_id))

    def send_soon(self, wake_code: str) -> None:
        self._arrival_count += 1
        self._unsent_codes.add(wake_code)
        if not self.has_work.is_set():
            self.has_work.set()

    def run(self) -> None:
        """Sends batches until `stopped` is set. Then sends one last batch, because the process
        might exit right after its last commit."""
        pause_s = _SHORTEST_PAUSE_S
        consecutive_failures = 0
        while True:
            self.has_work.clear()
            is_last_round = self._stopped.is_set()
            if self._unsent_codes or self.must_interrupt_listener:
                try:
                    self._run_on_pooled_connection(self._send_batch)
                except (psycopg.Error, Unavailable) as error:
                    consecutive_failures += 1
                    if consecutive_failures == 1:
                        continue  # retry at once: an idle timeout might have ended the connection
                    should_retry = self._outages.pause_after_failure("sender", error)
                    if should_retry:
                        continue
                    return
                consecutive_failures = 0
                self._outages.disconnected_threads.discard("sender")
                self._arrival_count = 0
                time.sleep(0 if is_last_round else pause_s)
                is_under_load = self._arrival_count * _SHORTEST_PAUSE_S > pause_s
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S) if is_under_load else _SHORTEST_PAUSE_S
            if is_last_round:
                return
            self.has_work.wait()

    def _send_batch(self, connection: Connection) -> None:
        """Sends everything that is pending. If the send fails, keeps it for the next attempt."""
        # Other threads can add work at any moment, so clear only what this batch includes.
        codes = self._unsent_codes.copy()
        interrupts_listener = self.must_interrupt_listener
        self._unsent_codes -= codes
        if interrupts_listener:
            self.must_interrupt_listener = False
        try:
            self.session_pid = connection.info.backend_pid
            always_notify = [self._private_channel] if interrupts_listener else []
            connection.execute(
                NOTIFY,
                build_notify_parameters(self._common_channel, codes, always_notify=always_notify),
            )
        except BaseException:
            self._unsent_codes |= codes
            if interrupts_listener:
                self.must_interrupt_listener = True
            raise
