"""Waits for SQLite's write lock in a way that is fair to all processes.

SQLite does not queue the connections that wait for this lock. Its own way of waiting sleeps so long
between attempts that a busy writer can keep the others out indefinitely. So mqlite's writers poll
for the lock themselves.

A wait goes through up to three stages:

1. The writer polls quickly, hoping to hit the brief moment between two of the other connection's
   transactions.
2. After 150 ms, it also requests *priority*, by writing to memory that all mqlite processes share.
   Other mqlite writers then let it go first, although other programs do not. The request expires
   unless it is renewed, so a suspended process cannot block the others.
3. If it sees no commit for some seconds, one long transaction probably holds the lock. Quick polls
   are useless then, so the writer polls slowly. It keeps requesting priority.

`flock` is no alternative, because it is unfair, and would be held while Python runs.
"""

from __future__ import annotations

import sqlite3
import time
from typing import Final

from mqlite.stores.sqlite.processes.shared_memory import (
    WAITING_SINCE,
    WRITER_PRIORITY_UNTIL,
    SharedMemoryState,
)

# Stage 1: quick polls
RETRY_INTERVAL_S: Final = 0.0005
"""The first pause between quick polls."""
_BACKOFF_DIVISOR: Final = 4
"""The pause between quick polls grows by the time waited so far, divided by this number. For
example, after a wait of 8 ms, the pause is 2 ms longer than at first."""
_MAX_QUICK_PAUSE_S: Final = 0.004

# Stage 2: priority
_REQUEST_PRIORITY_AFTER_MS: Final = 150
_PRIORITY_DURATION_MS: Final = 3
"""How long a request for priority lasts. If the writer polls slowly, the request lasts
`_SLOW_PAUSE_MS` longer, so that it does not expire during the pause."""

# Stage 3: slow polls
_SLOW_PAUSE_MS: Final = 10
_INITIAL_QUICK_POLLING_S: Final = 2.0
"""How long polls stay quick at the start of a wait, even if no commit is seen. Another program may
be running short transactions that write nothing, and so leave no visible commit."""
_QUICK_POLLING_AFTER_COMMIT_S: Final = 10.0
"""How long polls stay quick after another connection was seen to commit."""


class LockWait:
    """Decides how long a writer pauses between its attempts to take the write lock.

    This class runs queries on `connection`, so the calling thread must have exclusive use of that
    connection.
    """

    def __init__(self, shared_state: SharedMemoryState, connection: sqlite3.Connection) -> None:
        self.sleeping = False
        """Whether the waiting thread is asleep between two attempts, with no transaction open."""
        self._shared_state = shared_state
        self._connection = connection
        self._waiting_since_ms = 0
        """When the current wait began, in epoch milliseconds, or 0 if there is none."""
        self._poll_quickly_until = 0.0
        """The monotonic time until which polls stay quick."""
        self._data_version: int | None = None
        """The latest result of `PRAGMA data_version`. SQLite changes this number whenever another
        connection commits a write."""

    def resume_quick_polling(self) -> None:
        """Makes polls quick for the next `_INITIAL_QUICK_POLLING_S`. Call this when a wait begins,
        unless the long transaction that blocked the previous wait may still hold the lock."""
        self._poll_quickly_until = time.monotonic() + _INITIAL_QUICK_POLLING_S
        self._data_version = None

    def other_writer_has_priority(self) -> bool:
        """Whether this process should hold back, because another process has waited longer and has
        requested priority."""
        # Shared memory holds one request: when it expires, and when its writer began to wait.
        shared = self._shared_state.numbers
        request_expires_at = shared[WRITER_PRIORITY_UNTIL]
        if not request_expires_at:
            return False
        if self._waiting_since_ms and self._waiting_since_ms <= shared[WAITING_SINCE]:
            return False  # this process has waited at least as long
        remaining_ms = request_expires_at - _epoch_ms()
        if 0 < remaining_ms <= _PRIORITY_DURATION_MS + _SLOW_PAUSE_MS:
            return True
        # The request has expired, or ends too far in the future because the clock was set back.
        shared[WRITER_PRIORITY_UNTIL] = 0
        return False

    def pause(self) -> None:
        """Sleeps between two attempts. After a long wait, it also requests priority."""
        now_ms = _epoch_ms()
        self._waiting_since_ms = self._waiting_since_ms or now_ms
        waited_ms = max(now_ms - self._waiting_since_ms, 0)  # the clock may have been set back
        # Lengthen the pause gradually. Otherwise many polling writers would take CPU time away from
        # the process that holds the lock.
        backoff_s = waited_ms / (1000 * _BACKOFF_DIVISOR)
        pause_s = min(RETRY_INTERVAL_S + backoff_s, _MAX_QUICK_PAUSE_S)
        if waited_ms >= _REQUEST_PRIORITY_AFTER_MS:
            if self._should_poll_slowly():
                pause_s = _SLOW_PAUSE_MS / 1000
                self._try_request_priority(until_ms=now_ms + _SLOW_PAUSE_MS + _PRIORITY_DURATION_MS)
            elif self._try_request_priority(until_ms=now_ms + _PRIORITY_DURATION_MS):
                pause_s = RETRY_INTERVAL_S / 2  # other writers now hold back, so try again soon
        self.sleeping = True
        try:
            time.sleep(pause_s)
        finally:
            self.sleeping = False

    def _try_request_priority(self, until_ms: int) -> bool:
        """Asks other processes to hold back. Returns False if one of them already has priority."""
        if self.other_writer_has_priority():
            return False
        self._shared_state.numbers[WAITING_SINCE] = self._waiting_since_ms
        self._shared_state.numbers[WRITER_PRIORITY_UNTIL] = until_ms
        return True

    def _should_poll_slowly(self) -> bool:
        """Whether the time for quick polls is over. Another connection's commit extends it."""
        now = time.monotonic()
        # To save queries, check once for a baseline, and again only when the time is over.
        check_is_due = self._data_version is None or now >= self._poll_quickly_until
        if check_is_due and self._check_for_commit():
            self._poll_quickly_until = now + _QUICK_POLLING_AFTER_COMMIT_S
        return now >= self._poll_quickly_until

    def _check_for_commit(self) -> bool:
        """Returns whether another connection has committed since the previous check."""
        previous_version = self._data_version
        try:
            [(self._data_version,)] = self._connection.execute("PRAGMA data_version").fetchall()
        except sqlite3.Error:  # the other connection's lock may block reads too
            return False
        return previous_version is not None and self._data_version != previous_version

    def end_wait(self) -> None:
        """Ends the wait, successful or not, and withdraws this process's request for priority."""
        if self._waiting_since_ms == self._shared_state.numbers[WAITING_SINCE]:
            self._shared_state.numbers[WRITER_PRIORITY_UNTIL] = 0
        self._waiting_since_ms = 0


def _epoch_ms() -> int:
    return time.time_ns() // 1_000_000
