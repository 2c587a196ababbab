"""Defines how a worker that opens the database itself learns of new messages without long polls.

`mqlite.embedded` implements the interface, and the worker's loop in `mqlite.receiver` uses it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol


class QueueWatcher(Protocol):
    """Wakes a worker's loop when its queues may have new messages.

    Only one waiting receiver is woken for each new message. So a worker that is woken must either
    claim (take) messages from that queue, or call `pass_on_wakeups`.
    """

    def receives_commit_notifications(self) -> bool:
        """Whether this process is notified of other processes' commits, instead of polling."""
        ...

    def has_exact_wakeups(self) -> bool:
        """Whether a woken queue nearly always has a new message."""
        ...

    def is_woken(self, queue: str) -> bool:
        """Whether the next `take_woken_queues` would return this queue."""
        ...

    def take_woken_queues(self) -> list[str]:
        """Returns the queues for which the worker was woken since the last call."""
        ...

    def pass_on_wakeups(self) -> None:
        """Wakes other receivers for the queues that this worker has not claimed from."""
        ...

    def claimable_by_queue(self, queues: Collection[str]) -> dict[str, bool]:
        """Returns whether each queue has a claimable message. Omits queues that do not exist."""
        ...

    def take_cancellation_flag(self, queues: Collection[str]) -> bool:
        """Whether a running job of these queues may have been canceled since the last call."""
        ...

    def stop_watching_queues(self) -> None:
        """Stops waiting for new messages."""
        ...

    def close(self) -> None:
        """Stops waiting for new messages and for cancellations."""
        ...
