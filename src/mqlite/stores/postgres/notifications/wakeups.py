"""Wakes this process's waiters when another process commits something that they wait for.

A waiter is a thread or task that waits on a numeric id. The id stands for a queue, or for another
event such as the end of a job. Processes tell each other which ids to wake with PostgreSQL's
NOTIFY, and each id maps to one LISTEN channel.

This module runs two threads. The sender notifies other processes of our commits. The listener
receives their notifications, and also polls the database, in case a notification is lost.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

import psycopg

from mqlite.engine.effects import Effect, QueueDeleted, QueuePaused, WakeWaiters
from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import InterruptibleEvent, InterruptSafeLogger
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.notifications.channels import (
    FOLLOW_UP_WAKE_CODE,
    NOTIFY,
    build_notify_parameters,
    channel_for,
    common_channel,
)
from mqlite.stores.postgres.notifications.outages import OutageTracker
from mqlite.stores.postgres.notifications.poller import Poller
from mqlite.stores.postgres.notifications.sender import NotificationSender
from mqlite.stores.postgres.silence import is_direct_connection
from mqlite.stores.waiters import Waiters

_POLL_S: Final = 1.0
"""The normal interval between polls."""
_FALLBACK_POLL_S: Final = 0.1
"""The interval between polls if notifications do not arrive."""
_TEST_NOTIFICATION_TIMEOUT_S: Final = 1.0
_CONNECT_TIMEOUT_S: Final = 10.0

_DISABLE_IDLE_TIMEOUT: Final = """
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'idle_session_timeout'
"""
"""Keeps the server from closing the idle listener. The setting exists only since PostgreSQL 14, so
it is looked up in `pg_settings`, and nothing happens on an older server."""


class Wakeups:
    """Starts and stops both threads, and implements the listener.

    Until this process has its first waiter, the listener only polls, on pooled connections. It then
    opens a connection of its own, and runs LISTEN there.
    """

    def __init__(
        self,
        schema: str,
        *,
        connect: Callable[[float], Connection],
        run_on_pooled_connection: Callable[[Callable[[Connection], object]], object],
        poller: Poller,
        waiters: Waiters,
        logger: logging.Logger | InterruptSafeLogger,
    ) -> None:
        self.polls_without_waiters = True
        """Whether to poll every second even before this process has had a waiter."""
        self._connect = connect
        self._run_on_pooled_connection = run_on_pooled_connection
        self._poller = poller
        self._waiters = waiters
        self._logger = logger
        self._common_channel = common_channel(schema)
        self._private_channel = f"{self._common_channel}_own_{secrets.token_hex(8)}"
        """The channel on which this process notifies itself. That ends the listener's wait early,
        so that it can subscribe to a new channel or stop."""
        self._wanted_channels: set[str] = set()
        """The channels of all ids that have had a waiter. The listener subscribes to them."""
        self._first_waiter_arrived = InterruptibleEvent()
        """Set when this process gets its first waiter. `stop` sets it too, to wake the listener."""
        self._is_polling_only = False
        """Whether the listener has found that notifications do not arrive."""
        self._has_polled_since_connect = False
        self._stopped = threading.Event()
        self._outages = OutageTracker(logger, self._stopped)
        self._sender = NotificationSender(
            self._common_channel,
            self._private_channel,
            run_on_pooled_connection,
            self._outages,
            self._stopped,
        )
        waiters.notify_other_processes = self._sender.wake_one_receiver
        waiters.on_wait = self._subscribe_for_waiter
        self._threads = [
            new_daemon_thread(work, "mqlite-wakeups")
            for work in (self._sender.run, self._run_listener)
        ]

    @property
    def is_healthy(self) -> bool:
        """False while the sender or the listener cannot reach the server."""
        return not self._outages.disconnected_threads

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Ends both threads, and waits briefly for them."""
        # Once there has been a waiter, the listener may be blocked on its connection. The sender
        # must then wake it with a notification.
        self._sender.must_interrupt_listener = self._first_waiter_arrived.is_set()
        self._stopped.set()
        self._sender.has_work.set()
        self._first_waiter_arrived.set()
        for thread in self._threads:
            if thread.ident is not None:  # it has been started
                thread.join(_POLL_S)

    def on_commit(self, effects: Sequence[Effect]) -> None:
        """Tells other processes to wake all their waiters on an id, if the commit requires that.
        `effects` lists what the transaction asked to happen after its commit.

        A new message wakes only one receiver, and goes through `waiters.notify_other_processes`
        instead.
        """
        for effect in effects:
            if isinstance(effect, QueuePaused | QueueDeleted):
                self._sender.wake_all_waiters(effect.queue_id)
            elif isinstance(effect, WakeWaiters):
                self._sender.wake_all_waiters(queue_or_signal_id=effect.channel)

    def _subscribe_for_waiter(self, id_: int) -> None:
        """Has the listener subscribe to the channel that a new waiter needs.

        The listener may be blocked while it waits for notifications. The sender then interrupts
        that wait, by notifying this process's private channel.
        """
        channel = channel_for(self._common_channel, id_)
        if channel not in self._wanted_channels:
            self._wanted_channels.add(channel)
            is_listening = self._first_waiter_arrived.is_set() and not self._is_polling_only
            self._sender.must_interrupt_listener = is_listening
            self._sender.has_work.set()
            self._first_waiter_arrived.set()

    def _run_listener(self) -> None:
        """Polls until there is a first waiter, and listens from then on."""
        while not self._first_waiter_arrived.wait(_POLL_S):
            if self.polls_without_waiters or self._poller.is_clock_sync_due:
                # An outage is not logged here, because the application's operations report it.
                with suppress(psycopg.Error, Unavailable):
                    self._run_on_pooled_connection(self._poll)
        while not self._stopped.is_set():
            self._has_polled_since_connect = False
            try:
                with self._connect(_CONNECT_TIMEOUT_S) as connection:
                    self._outages.disconnected_threads.discard("listener")
                    self._listen(connection)
            except psycopg.Error as error:
                # A connection that has worked may only have hit an idle timeout, which is routine.
                # So pause before reconnecting only if this connection never completed a poll.
                if not self._has_polled_since_connect:
                    self._outages.pause_after_failure("listener", error)

    def _listen(self, connection: Connection) -> None:
        """Alternates between polling and receiving notifications, until `stop` or a connection
        error."""
        connection.execute(
            f"LISTEN {self._common_channel}; LISTEN {self._private_channel}", prepare=False
        )
        gets_notifications = self._can_receive_notifications(connection)
        if gets_notifications:
            connection.execute(_DISABLE_IDLE_TIMEOUT)
        else:
            self._fall_back_to_polling(connection)
        self._is_polling_only = not gets_notifications
        subscribed_channels = {self._common_channel}
        # Notifications that were sent before a LISTEN are lost, so a poll must make up for them.
        # Most polls look only for messages. A "full" poll also wakes the waiters on other events.
        self._poller.make_next_poll_full()
        while not self._stopped.is_set():
            new_channels = self._wanted_channels - subscribed_channels
            if gets_notifications and new_channels:
                listen_sql = "; ".join(f"LISTEN {name}" for name in new_channels)
                connection.execute(listen_sql, prepare=False)
                subscribed_channels |= new_channels
                self._poller.make_next_poll_full()
            self._poll(connection)
            self._has_polled_since_connect = True
            if gets_notifications:
                self._receive_until(connection, monotonic() + _POLL_S)
            else:
                self._stopped.wait(_FALLBACK_POLL_S)

    def _poll(self, connection: Connection) -> None:
        self._poller.poll(connection, full_poll_interval_s=_POLL_S)

    def _can_receive_notifications(self, connection: Connection) -> bool:
        """Whether notifications reach this connection.

        A connection pooler that gives each transaction a different session accepts LISTEN, but
        delivers no notifications. So behind a pooler, this sends a test notification and waits for
        it.
        """
        if is_direct_connection(connection):
            return True
        # Send it on a new connection, because a pooled one might be dead.
        with self._connect(_CONNECT_TIMEOUT_S) as test_connection:
            parameters = build_notify_parameters(
                self._common_channel, wake_codes=(), always_notify=[self._private_channel]
            )
            test_connection.execute(NOTIFY, parameters)
        return self._receive_until(connection, monotonic() + _TEST_NOTIFICATION_TIMEOUT_S)

    def _receive_until(self, connection: Connection, deadline: float) -> bool:
        """Wakes the waiters that incoming notifications name. Returns True as soon as a
        notification arrives on the private channel, or False at the deadline.

        A notification's payload is a comma-separated list of codes. For example, "7,-9" wakes one
        receiver of queue 7, and all waiters on id 9.
        """
        while (remaining_s := deadline - monotonic()) > 0 and not self._stopped.is_set():
            notifications = [*connection.notifies(timeout=remaining_s, stop_after=1)]
            wake_codes = {code for each in notifications for code in each.payload.split(",")}
            if FOLLOW_UP_WAKE_CODE in wake_codes:  # a transaction has left work for maintenance
                self._poller.schedule_follow_ups()
            for id_ in self._waiters.active_channels():  # the awaited ids, not LISTEN channels
                if f"-{id_}" in wake_codes:
                    self._waiters.wake_channel(id_)
                elif str(id_) in wake_codes:
                    self._waiters.wake_one_receiver(id_)
            if any(each.channel == self._private_channel for each in notifications):
                return True
        return False

    def _fall_back_to_polling(self, connection: Connection) -> None:
        connection.execute("UNLISTEN *")  # or the session's next client would get the notifications
        if not self._is_polling_only and not self._stopped.is_set():
            self._logger.warning(
                "the database's notifications do not arrive, as through a pooler in transaction "
                "mode: polling every 100 ms while receivers wait"
            )
