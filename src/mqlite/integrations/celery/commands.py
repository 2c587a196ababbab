"""Lets a Celery remote-control command take effect before a task that was sent after it.

Commands and tasks reach a worker through different queues, so a task could overtake the `revoke`
command that is meant to stop it. To prevent that, a worker that has received tasks can wait until
it has handled the commands that were already sent.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Final

from mqlite.errors import MqliteError
from mqlite.integrations.celery.database import SharedDatabase

_MAX_WAIT_S: Final = 1.0


class CommandTracker:
    """Tracks which commands this process has handled, and lets a thread wait for pending ones."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        self._handled: dict[str, int] = {}
        """The sequence number of the last handled message, for each command queue that this process
        consumes."""
        self._changed = threading.Condition()

    def track_queue(self, queue: str) -> None:
        """Starts to track a command queue, none of whose commands has been handled yet."""
        self.record_handled(queue, seq_number=0)

    def record_handled(self, queue: str, seq_number: int) -> None:
        """Records that a queue's commands up to this sequence number have been handled."""
        with self._changed:
            self._handled[queue] = seq_number
            self._changed.notify_all()

    def forget_queue(self, queue: str) -> None:
        with self._changed:
            self._handled.pop(queue, None)
            self._changed.notify_all()

    def wait_for_commands(self) -> None:
        """Waits briefly until the commands that have been sent so far are handled."""
        for queue in self._handled.copy():
            with suppress(MqliteError):
                mq = self._database.mq
                # `peek` returns the newest command, or nothing if the queue is empty.
                for newest in mq.peek(queue, newest_first=True, max_messages=1, body_bytes=1):
                    self._wait_for(queue, newest.seq_number)

    def _wait_for(self, queue: str, seq_number: int) -> None:
        """Waits until the command with this sequence number is handled, but at most `_MAX_WAIT_S`.
        The commands of a forgotten queue count as handled."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._handled.get(queue, seq_number) >= seq_number, _MAX_WAIT_S
            )

    def close(self) -> None:
        """Does nothing. `SharedDatabase` owns this object, and closes everything that it owns."""
