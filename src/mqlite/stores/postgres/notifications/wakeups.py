"""Wakes receivers in other processes by notifications, and polls in case one is lost.

The same poll finds out when timed work is due, so an idle process runs one statement a second.

A *waiter* is a thread or task that waits on an id: that of a queue, or of a *signal*, an event such
as the end of a job. A notification is a list of *words*. The word "7" wakes one receiver of queue
7, and "-7" wakes all waiters on the id 7.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

import psycopg

from mqlite.engine.maintenance import due_times
from mqlite.engine.steps import (
    LIMIT_SLOT_DUE,
    Effect,
    QueueDeleted,
    QueuePaused,
    WakeWaiters,
    WorkDue,
)
from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import InterruptibleEvent, InterruptSafeLogger
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.deadlines import MaintenanceDueTimes
from mqlite.stores.postgres.clock import SYNC_EVERY_S, DatabaseClock
from mqlite.stores.postgres.connections import Connection, is_direct_connection
from mqlite.stores.postgres.name_cache import SharedNameCache
from mqlite.stores.postgres.notifications.channels import (
    FOLLOW_UP_WAKE_CODE,
    NOTIFY,
    build_notify_parameters,
    channel_for,
    common_channel,
)
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.stores.waiters import Waiters

_SHORTEST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.02
"""The sending thread pauses after each notification, because one costs a commit and reaches every
listener. Under load the pause doubles from the shortest to the longest, so a single message is
announced immediately and a stream of messages in batches."""
_POLL_S: Final = 1.0
_FALLBACK_POLL_S: Final = 0.1
"""The poll interval for queues with waiters, if notifications do not arrive."""
_TEST_TIMEOUT_S: Final = 1.0
"""How long the listener waits for its own test notification."""
_RETRY_S: Final = 1.0
"""The pause after a failure to reach the server."""
_CONNECT_S: Final = 10.0

_DISABLE_IDLE_TIMEOUT: Final = """
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'idle_session_timeout'
"""
"""Keeps the server from closing the idle listener. The setting exists only since PostgreSQL 14, so
it is looked up in `pg_settings`, and nothing happens on an older server."""
POLL_QUEUES: Final = """
    SELECT ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE EXISTS (
                SELECT 1 FROM mqlite_messages WHERE queue_id = awaited AND state = 'active' AND head = 1)),
           EXISTS (SELECT 1 FROM mqlite_follow_ups WHERE due_at = 0)
"""
"""Selects two values:

- The ids in `$1` that are queues with a claimable message. `head = 1` means that no earlier message
  of the same FIFO group blocks the message.
- Whether a follow-up (see `has_follow_ups`) is due at once (`due_at = 0`).
"""
POLL_ALL: Final = f"""{POLL_QUEUES},
           ARRAY(SELECT awaited FROM unnest($1::bigint[]) AS awaited WHERE NOT EXISTS (
                SELECT 1 FROM mqlite_queues WHERE id = awaited AND deleted_at IS NULL)),
           (SELECT version FROM mqlite_catalogue), {due_times.NEXT_DUE_COLUMNS}
"""
"""The *full poll*. It adds to `POLL_QUEUES` the ids of signals and deleted queues, the counter of
changes to queues and topics, and the due times of maintenance work."""


def has_follow_ups(effects: Sequence[Effect]) -> bool:
    """Whether an application's transaction with these effects has recorded a *follow-up*: work that
    is left until after its commit. The maintenance pass for `LIMIT_SLOT_DUE` runs that work."""
    return any(isinstance(effect, WorkDue) and effect.kind == LIMIT_SLOT_DUE for effect in effects)


class Wakeups:
    """Sends and receives wake-ups, on two threads.

    The *sending thread* uses pooled connections: `borrow` calls a function with one of those. The
    *receiving thread* polls on pooled connections too, until this process has its first waiter. It
    then opens its own connection, runs LISTEN there, and is called the *listener*.

    A pooler that gives each transaction a different session accepts LISTEN, but delivers no
    notifications. So behind a pooler, the listener first sends itself a test notification.
    """

    def __init__(
        self,
        schema: str,
        connect: Callable[[float], Connection],
        borrow: Callable[[Callable[[Connection], object]], object],
        clock: DatabaseClock,
        names: SharedNameCache,
        deadlines: MaintenanceDueTimes,
        waiters: Waiters,
        logger: logging.Logger | InterruptSafeLogger,
    ) -> None:
        self.polls_without_waiters = True
        """Whether to poll every second even before this process has had a waiter."""
        self.disconnected_threads: set[str] = set()
        """The threads that cannot reach the server now: "speaker" stands for the sending thread,
        and "listener" for the receiving thread."""
        self._connect = connect
        self._borrow = borrow
        self._clock = clock
        self._names = names
        self._deadlines = deadlines
        self._waiters = waiters
        self._awaited = InterruptibleEvent()
        """Set when this process gets its first waiter, which turns the receiving thread into the
        listener. `stop` sets it too, to wake that thread."""
        waiters.notify_other_processes = lambda queue_id: self._enqueue(str(queue_id))
        waiters.on_wait = self._on_wait
        self._logger = logger
        self._schema = schema
        self._common_channel = common_channel(schema)
        self._private_channel = f"{self._common_channel}_own_{secrets.token_hex(8)}"
        """The channel on which this process notifies itself, to end the listener's wait early so
        that the listener can subscribe to a new channel or stop."""
        self._wanted_channels: set[str] = set()
        """The channels of all ids that have had a waiter. The listener subscribes to them."""
        # `_must_interrupt_listener`: the sending thread has yet to notify the private channel.
        # `_polling_only`: the listener has found that notifications do not arrive.
        # `_listener_worked`: the listener has completed a poll on its current connection.
        self._must_interrupt_listener = self._polling_only = self._listener_worked = False
        # The monotonic times of the last full poll, and of the last reading of the server's clock.
        self._full_poll_at = self._clock_synced_at = monotonic()
        self._unsent_words: set[str] = set()
        self._sender_wakeup = InterruptibleEvent()
        self._stopped = threading.Event()
        self._threads = [
            new_daemon_thread(work, "mqlite-wakeups") for work in (self._send_loop, self._watch)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._must_interrupt_listener = self._awaited.is_set()
        self._stopped.set()
        self._sender_wakeup.set()
        self._awaited.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join(_POLL_S)

    def on_commit(self, effects: Sequence[Effect]) -> None:
        """Notifies other processes of the committed changes that must wake all waiters. New
        messages are announced through `waiters.notify_other_processes` instead."""
        for effect in effects:
            if isinstance(effect, QueuePaused | QueueDeleted):  # a queue was paused or deleted
                self._enqueue(str(-effect.queue_id))
            elif isinstance(effect, WakeWaiters):
                self._enqueue(str(-effect.channel))

    def _enqueue(self, word: str) -> None:
        self._unsent_words.add(word)
        if not self._sender_wakeup.is_set():
            self._sender_wakeup.set()

    def _on_wait(self, id_: int) -> None:
        """Subscribes to a new waiter's channel, interrupting the listener so that it can LISTEN."""
        if (channel := channel_for(self._common_channel, id_)) not in self._wanted_channels:
            self._wanted_channels.add(channel)
            self._must_interrupt_listener = self._awaited.is_set() and not self._polling_only
            self._sender_wakeup.set()
            self._awaited.set()

    def _send_loop(self) -> None:
        """Sends the pending wake-ups in batches. It sends once more after `stop`, because the
        process might exit right after its last commit."""
        pause, failures = _SHORTEST_PAUSE_S, 0
        while True:
            self._sender_wakeup.clear()
            stopping = self._stopped.is_set()
            if self._unsent_words or self._must_interrupt_listener:
                try:
                    self._borrow(self._notify)
                except (psycopg.Error, Unavailable) as error:
                    # Retry the first failure at once and silently, since an idle timeout might have
                    # ended the connection. Pause after later ones, and give up after `stop`.
                    if (failures := failures + 1) == 1 or self._pause_after(error, "speaker"):
                        continue
                    return
                failures = 0
                self.disconnected_threads.discard("speaker")
                time.sleep(0 if stopping else pause)
                pause = (
                    min(2 * pause, _LONGEST_PAUSE_S) if self._unsent_words else _SHORTEST_PAUSE_S
                )
            if stopping:
                return
            self._sender_wakeup.wait()

    def _notify(self, connection: Connection) -> None:
        """Sends the unsent words, and interrupts the listener if that was requested. After a
        failure, the words are kept for a retry."""
        # Multiplying by the flag gives the private channel, or an empty list.
        words, extra_channels = (
            self._unsent_words.copy(),
            [self._private_channel] * self._must_interrupt_listener,
        )
        self._unsent_words -= words
        if extra_channels:
            self._must_interrupt_listener = False
        try:
            connection.execute(
                NOTIFY, build_notify_parameters(self._common_channel, words, *extra_channels)
            )
        except BaseException:
            self._unsent_words |= words
            if extra_channels:
                self._must_interrupt_listener = True
            raise

    def _pause_after(self, error: Exception, thread: str) -> bool:
        """Marks `thread` as failing, logs the error unless a failure is already known, and pauses.
        Returns whether to retry, which is False after `stop`."""
        if not self.disconnected_threads:
            cause = str(error).partition("\n")[0]
            self._logger.warning("no connection for wake-ups; retrying: %s", cause)
        self.disconnected_threads.add(thread)
        return not self._stopped.wait(_RETRY_S)

    def _watch(self) -> None:
        """The receiving thread: polls until there is a first waiter, and listens from then on."""
        while not self._awaited.wait(_POLL_S):
            if self.polls_without_waiters or monotonic() - self._clock_synced_at >= SYNC_EVERY_S:
                # An outage is not logged here, because the application's operations report it.
                with suppress(psycopg.Error, Unavailable):
                    self._borrow(self._poll)
        while not self._stopped.is_set():
            self._listener_worked = False
            try:
                with self._connect(_CONNECT_S) as connection:
                    self.disconnected_threads.discard("listener")
                    self._listen(connection)
            except psycopg.Error as error:
                # If the listener has worked, reconnect immediately: an idle timeout is routine.
                if not self._listener_worked:
                    self._pause_after(error, "listener")

    def _listen(self, connection: Connection) -> None:
        """Alternates between polling and receiving notifications, until `stop` or a connection
        error."""
        connection.execute(
            f"LISTEN {self._common_channel}; LISTEN {self._private_channel}", prepare=False
        )
        gets_notifications = is_direct_connection(connection) or self._notifications_arrive(
            connection
        )
        if gets_notifications:
            connection.execute(_DISABLE_IDLE_TIMEOUT)
        else:
            self._fall_back_to_polling(connection)
        self._polling_only, subscribed = not gets_notifications, {self._common_channel}
        # A signal that was sent before the LISTEN is lost. So force a full poll, which wakes all
        # waiters on signals.
        self._full_poll_at = float("-inf")
        while not self._stopped.is_set():
            if gets_notifications and (new_channels := self._wanted_channels - subscribed):
                connection.execute(
                    "; ".join(f"LISTEN {name}" for name in new_channels), prepare=False
                )
                subscribed |= new_channels
                self._full_poll_at = float("-inf")
            self._poll(connection)
            self._listener_worked = True
            if gets_notifications:
                self._receive_until(connection, monotonic() + _POLL_S)
            else:
                self._stopped.wait(_FALLBACK_POLL_S)

    def _notifications_arrive(self, connection: Connection) -> bool:
        """Whether a test notification reaches `connection`. The test is sent on a new connection,
        because a pooled one might be dead."""
        with self._connect(_CONNECT_S) as sender:
            sender.execute(
                NOTIFY, build_notify_parameters(self._common_channel, (), self._private_channel)
            )
        return self._receive_until(connection, monotonic() + _TEST_TIMEOUT_S)

    def _receive_until(self, connection: Connection, until: float) -> bool:
        """Wakes the waiters that incoming notifications name. Returns True as soon as this process
        has notified itself, or False at the time `until`."""
        while (remaining_s := until - monotonic()) > 0 and not self._stopped.is_set():
            received = [*connection.notifies(timeout=remaining_s, stop_after=1)]
            words = {word for each in received for word in each.payload.split(",")}
            if FOLLOW_UP_WAKE_CODE in words:
                self._deadlines.record_due_time(LIMIT_SLOT_DUE, self._clock.now())
            for id_ in self._waiters.active_channels():
                if f"-{id_}" in words:
                    self._waiters.wake_channel(id_)
                elif str(id_) in words:
                    self._waiters.wake_one_receiver(id_)
            if any(each.channel == self._private_channel for each in received):
                return True
        return False

    def _fall_back_to_polling(self, connection: Connection) -> None:
        connection.execute("UNLISTEN *")  # or the session's next client would get the notifications
        if not self._polling_only and not self._stopped.is_set():
            self._logger.warning(
                "the database's notifications do not arrive, as through a pooler in transaction "
                "mode: polling every 100 ms while receivers wait"
            )

    def _poll(self, connection: Connection) -> None:
        """Makes up for lost notifications by waking a receiver of each queue that has a message.

        Once a second it also wakes all waiters of signals and deleted queues, and reads the
        counter of changes to queues and topics, and the due times of maintenance work.
        """
        awaited_ids = self._waiters.active_channels()
        is_full_poll = monotonic() - self._full_poll_at >= _POLL_S
        if not (awaited_ids or is_full_poll):
            return
        sql = qualify_tables(self._schema, POLL_ALL if is_full_poll else POLL_QUEUES)
        [(ready_ids, follow_ups, *rest)] = connection.execute(sql, (awaited_ids,)).fetchall()
        for id_ in ready_ids:
            self._waiters.wake_one_receiver(id_)
        if follow_ups:
            self._deadlines.record_due_time(LIMIT_SLOT_DUE, self._clock.now())
        if not is_full_poll:
            return
        self._full_poll_at = monotonic()
        signals_and_deleted, version, *due_columns = rest
        self._names.advance_to(version)  # drops the cached queues and topics if they have changed
        for id_ in signals_and_deleted:
            self._waiters.wake_channel(id_)
        for due in due_times.due_work_from_row(due_columns, self._clock.now()):
            self._deadlines.record_due_time(due.kind, due.at)
        if monotonic() - self._clock_synced_at >= SYNC_EVERY_S:
            self._clock_synced_at = monotonic()
            self._clock.measure(connection)
