"""Waits for SQLite's write lock in a way that is fair to all processes.

SQLite does not queue the connections that wait for this lock. Its own way of waiting sleeps so long
between attempts that a busy writer can keep the others out indefinitely. So mqlite's writers poll
for the lock themselves.

A writer that has waited for a long time requests *priority*, by writing to memory that all mqlite
processes share. Other mqlite writers then let that writer go first. The request expires unless it
is renewed, so a suspended process cannot block the others.

Programs other than mqlite ignore these requests. To get the lock from such a program, a writer
polls quickly, hoping to hit a *gap*: the brief moment between two of the program's transactions. If
no commit is seen for a while, one long transaction probably holds the lock. There are then no gaps
to hit, so the writer polls slowly.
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

RETRY_INTERVAL_S: Final = 0.0005
"""The first pause between quick polls."""
_BACKOFF_DIVISOR: Final = 4
"""The pause between quick polls grows by the time waited so far, divided by this number. For
example, after a wait of 8 ms, the pause is 2 ms longer than at first."""
_MAX_QUICK_PAUSE_S: Final = 0.004
_REQUEST_PRIORITY_AFTER_MS: Final = 150
_PRIORITY_DURATION_MS: Final = 3
"""How long a request for priority lasts. If the writer polls slowly, the request lasts
`_SLOW_PAUSE_MS` longer, so that it does not expire during the pause."""
_SLOW_PAUSE_MS: Final = 10
"""The pause between slow polls."""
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
        """Starts a new period of quick polls, at the start of a wait. The caller skips this if a
        long transaction blocked its previous wait, and may still hold the lock."""
        self._poll_quickly_until = time.monotonic() + _INITIAL_QUICK_POLLING_S
        self._data_version = None

    def other_writer_has_priority(self) -> bool:
        """Whether this process should hold back, because another process has waited longer and has
        requested priority."""
        numbers = self._shared_state.numbers
        request_expires_at = numbers[WRITER_PRIORITY_UNTIL]
        if not request_expires_at:
            return False
        if self._waiting_since_ms and self._waiting_since_ms <= numbers[WAITING_SINCE]:
            return False  # this process has waited at least as long
        remaining_ms = request_expires_at - _epoch_ms()
        if 0 < remaining_ms <= _PRIORITY_DURATION_MS + _SLOW_PAUSE_MS:
            return True
        # The request has expired, or ends too far in the future because the clock was set back.
        numbers[WRITER_PRIORITY_UNTIL] = 0
        return False

    def pause(self) -> None:
        """Sleeps between two attempts. After a long wait, it also requests priority."""
        now_ms = _epoch_ms()
        self._waiting_since_ms = self._waiting_since_ms or now_ms
        waited_ms = now_ms - self._waiting_since_ms
        has_waited_long = waited_ms >= _REQUEST_PRIORITY_AFTER_MS
        polls_slowly = has_waited_long and not self._keep_polling_quickly()
        requests_priority = has_waited_long and not self.other_writer_has_priority()
        if requests_priority:
            self._request_priority(now_ms, polls_slowly=polls_slowly)

        if polls_slowly:
            pause_s = _SLOW_PAUSE_MS / 1000
        elif requests_priority:
            # Other mqlite writers are now holding back, so try again soon.
            pause_s = RETRY_INTERVAL_S / 2
        else:
            # Lengthen the pause gradually. Otherwise many polling writers would take CPU time away
            # from the process that holds the lock.
            backoff_s = waited_ms / (1000 * _BACKOFF_DIVISOR)
            pause_s = min(RETRY_INTERVAL_S + backoff_s, _MAX_QUICK_PAUSE_S)
        self.sleeping = True
        try:
            time.sleep(pause_s)
        finally:
            self.sleeping = False

    def _request_priority(self, now_ms: int, *, polls_slowly: bool) -> None:
        """Asks other processes to hold back until after this one's next attempt."""
        duration_ms = _PRIORITY_DURATION_MS + (_SLOW_PAUSE_MS if polls_slowly else 0)
        self._shared_state.numbers[WAITING_SINCE] = self._waiting_since_ms
        self._shared_state.numbers[WRITER_PRIORITY_UNTIL] = now_ms + duration_ms

    def _keep_polling_quickly(self) -> bool:
        """Returns whether the period of quick polls is still running. Extends the period if another
        connection has committed, because more gaps are then likely.

        To save queries, this method reads `PRAGMA data_version` once as a baseline, and again only
        when the period has run out.
        """
        now = time.monotonic()
        if self._data_version is not None and now < self._poll_quickly_until:
            return True
        try:
            [(version,)] = self._connection.execute("PRAGMA data_version").fetchall()
        except sqlite3.Error:  # the other connection's lock may block reads too
            return now < self._poll_quickly_until
        saw_commit = self._data_version is not None and version != self._data_version
        if saw_commit:
            self._poll_quickly_until = now + _QUICK_POLLING_AFTER_COMMIT_S
        self._data_version = version
        return now < self._poll_quickly_until

    def end_wait(self) -> None:
        """Ends the wait, successful or not, and withdraws this process's request for priority."""
        if self._waiting_since_ms == self._shared_state.numbers[WAITING_SINCE]:
            self._shared_state.numbers[WRITER_PRIORITY_UNTIL] = 0
        self._waiting_since_ms = 0


def _epoch_ms() -> int:
    return time.time_ns() // 1_000_000
