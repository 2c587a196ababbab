"""Claims messages for the consumers of one Celery channel, in a thread.

A message is first *claimed*: `receive` takes it from its queue, under a lease. It is then
*delivered* to Celery under a delivery tag, and finally *settled*, when Celery acknowledges or
rejects it. A channel's *capacity* is the number of further messages that it may claim.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

from mqlite.api.messages import Message
from mqlite.errors import Closed, NotFound
from mqlite.integrations.celery.database import SharedDatabase, is_transient, logger
from mqlite.integrations.celery.leases import LeaseKeeper
from mqlite.integrations.celery.queues import QueueAdmin, QueueDeclaration
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.limits import MAX_RECEIVE_BATCH, MAX_WAIT_MS

_LONG_POLL_S: Final = MAX_WAIT_MS / 1000
_BATCH_WINDOW_S: Final = 0.002
"""How long the fetcher waits for more free capacity before it claims a small batch."""
_SAMPLE_S: Final = 0.05
"""The sample period, over which the settlement rate is measured."""
_MIN_BUSY_RATE: Final = 10
"""A channel claims ahead only if it settles at least this many messages per sample period."""
_MAX_AHEAD: Final = 128
"""The upper limit of `PrefetchWindow.claim_ahead_count`."""
_RETRY_S: Final = (0.1, 2.0)
"""The first and the longest pause between retries."""
_JOIN_TIMEOUT_S: Final = 2.0


class PrefetchWindow:
    """The messages that a channel holds. At most `limit` may be delivered but unsettled; 0 means no
    limit. `settled_count` counts all messages that the channel has settled.

    Claiming many messages costs little more than claiming one. So while tasks are short, the
    channel *claims ahead*: it claims `claim_ahead_count` messages beyond the limit, as many as it expects to
    need in the next sample period.
    """

    def __init__(self) -> None:
        self.limit = self.claim_ahead_count = self.settled_count = 0
        self.undelivered: deque[Message] = deque()
        """The claimed messages that Celery has not been given yet, oldest first."""
        self.unsettled: dict[int, Message] = {}
        """The delivered messages, by delivery tag."""
        self.capacity_changed = threading.Event()
        """Wakes the fetcher while it waits for capacity."""
        self.wake_on_next_settlement = False
        """Whether the next settlement must wake the fetcher, because there is no capacity."""
        self._sample_start = (monotonic(), 0)
        """The time and the total `settled_count` count at the start of the sample period."""

    @property
    def can_deliver(self) -> bool:
        return bool(self.undelivered) and not 0 < self.limit <= len(self.unsettled)

    @property
    def free_capacity(self) -> int:
        """The capacity; negative if the channel holds too many messages."""
        below_limit = (
            min(self.limit - len(self.unsettled), MAX_RECEIVE_BATCH)
            if self.limit
            else MAX_RECEIVE_BATCH
        )
        return max(below_limit, 0) + self.claim_ahead_count - len(self.undelivered)

    @property
    def preferred_claim_size(self) -> int:
        """The preferred minimum size of a claim. With less free capacity, the fetcher waits briefly
        for more."""
        return (
            min(self.limit or MAX_RECEIVE_BATCH, MAX_RECEIVE_BATCH) + self.claim_ahead_count
        ) // 2

    def wake_fetcher_if_needed(self) -> None:
        """Wakes the fetcher if enough capacity has become free."""
        if not self.capacity_changed.is_set() and (
            self.wake_on_next_settlement or self.free_capacity >= self.preferred_claim_size
        ):
            self.capacity_changed.set()

    def update_claim_ahead(self) -> None:
        """Sets `claim_ahead_count` from the settlement rate, once per sample period."""
        now, (began, settled_before) = monotonic(), self._sample_start
        if now - began >= _SAMPLE_S:
            settled_per_period = int(
                (self.settled_count - settled_before) * _SAMPLE_S / (now - began)
            )
            # Claim ahead only if `limit` is set, and one period's settlements exceed it.
            busy = 0 < self.limit < settled_per_period and settled_per_period >= _MIN_BUSY_RATE
            self.claim_ahead_count = min(settled_per_period, _MAX_AHEAD) if busy else 0
            self._sample_start = (now, self.settled_count)

    def remove_undelivered(self, count: int) -> list[Message]:
        """Removes and returns up to `count` undelivered messages, newest first."""
        removed = []
        with suppress(IndexError):
            for _ in range(count):
                removed.append(self.undelivered.pop())
        return removed


class Fetcher:
    """The thread that claims from a fixed set of queues. The channel replaces the fetcher when that
    set changes. `deliver` passes claimed messages to the channel, and `fail` reports a fatal error.

    The thread retries during a database outage, so that Celery keeps its connection and running
    tasks keep their leases.
    """

    def __init__(
        self,
        database: SharedDatabase,
        queues: Sequence[QueueDeclaration],
        window: PrefetchWindow,
        deliver: Callable[[list[Message]], None],
        fail: Callable[[Exception], None],
        *,
        strict_order: bool,
    ) -> None:
        # A separate handle on the database, whose `close` ends only this fetcher's long poll.
        self._mq = database.mq.blocking()
        self._admin = database.get_or_create_service(QueueAdmin)
        self._leases = database.get_or_create_service(LeaseKeeper)
        self._queues = {queue.name: queue for queue in queues}
        self._window = window
        self._on_claimed = deliver
        self._on_error = fail
        self._strict_order = strict_order
        self._ready_queues: deque[str] = deque()
        """The queues that had messages at the last check, and have not had their turn since."""
        self._stopped = threading.Event()
        self._thread = new_daemon_thread(self._run, "mqlite celery fetcher")
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._window.capacity_changed.set()
        self._mq.close()  # ends the long poll
        if self._thread is not threading.current_thread():
            self._thread.join(_JOIN_TIMEOUT_S)

    def _run(self) -> None:
        """Claims until stopped. `pause` is the current backoff, and 0 unless the last round
        failed with a transient error."""
        pause, queue_missing = 0.0, False
        while count := self._wait_for_capacity():
            try:
                for queue in self._queues.values() if queue_missing else ():
                    self._admin.recreate_with_bindings(queue)
                queue_missing = False
                if messages := self._receive(count):
                    self._on_claimed(messages)
                pause = 0.0
            except NotFound:  # a queue was deleted; the next round recreates it
                queue_missing = True
                self._stopped.wait(_RETRY_S[0])
            except Exception as error:
                # Closed means that the process is exiting.
                if self._stopped.is_set() or isinstance(error, Closed):
                    return
                if not is_transient(error):
                    self._on_error(error)
                    return
                if not pause:
                    logger.warning("cannot receive messages; retrying: %s", error)
                pause = min(max(pause * 2, _RETRY_S[0]), _RETRY_S[1])
                self._stopped.wait(pause)

    def _wait_for_capacity(self) -> int:
        """Waits for free capacity, and returns how many messages to claim; 0 after `stop`.

        With room for a whole `window.preferred_claim_size`, it returns at once. With less room, it waits once for
        more, and then returns what there is. While the channel claims ahead, a wait lasts at most
        one sample period, so that the settlement rate is measured again.
        """
        window, waited_for_batch = self._window, False
        while True:
            window.capacity_changed.clear()
            window.update_claim_ahead()
            # Set `wake_on_next_settlement` before reading `free`. A settlement that happens just after the read
            # then sets `capacity_changed`, so the wait below does not miss it.
            window.wake_on_next_settlement = True
            free = window.free_capacity
            window.wake_on_next_settlement = free <= 0 and not window.claim_ahead_count
            if self._stopped.is_set():
                return 0
            if free > 0 and (waited_for_batch or free >= window.preferred_claim_size):
                return min(free, MAX_RECEIVE_BATCH)
            # The channel holds too many messages, typically because it claimed ahead and the tasks
            # have since become slow. Release the surplus for other workers.
            if free < 0 and not window.claim_ahead_count:
                self._leases.settle_soon("release", window.remove_undelivered(-free))
            waited_for_batch = free > 0
            timeout = _BATCH_WINDOW_S if waited_for_batch else None
            window.capacity_changed.wait(_SAMPLE_S if window.claim_ahead_count else timeout)

    def _receive(self, count: int) -> list[Message]:
        """Claims up to `count` messages from one queue. The ready queues take turns; with
        `strict_order`, the first ready queue is always chosen."""
        # While claiming ahead, poll briefly, so that the settlement rate keeps being measured.
        wait = _SAMPLE_S if self._window.claim_ahead_count else _LONG_POLL_S
        if len(self._queues) == 1:
            [name] = self._queues
            return self._mq.receive(name, max_messages=count, wait=wait)
        if self._strict_order or not self._ready_queues:
            self._ready_queues = deque(self._mq.wait_for_messages(self._queues, wait=wait))
        if not self._ready_queues or self._stopped.is_set():
            return []
        return self._mq.receive(self._ready_queues.popleft(), max_messages=count)
