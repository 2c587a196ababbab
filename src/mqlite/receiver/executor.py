"""The interface between a dispatcher, which claims and settles, and an executor, which runs handlers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from mqlite.api.messages import BaseMessage
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.lanes import QueueLane
from mqlite.receiver.outcomes import Outcome


class AttemptListener(Protocol):
    """Receives an executor's events. The methods may be called from any thread."""

    def began(self, batch: Batch) -> bool:
        """Called before a handler starts. Returns False if the handler must not be called."""

    def ended(self, batch: Batch) -> bool:
        """Called when an attempt ends. If this returns True, the executor calls `settle` next."""

    def settle(self, batch: Batch, outcomes: Sequence[tuple[Claim, Outcome]]) -> None: ...

    def fail(self, error: BaseException) -> None:
        """Stops the worker because of this error."""


class Executor(Protocol):
    """Runs handlers: in this process (`LocalExecutor`), or in child processes (`mqlite.supervisor`)."""

    @property
    def dies_with_handlers(self) -> bool:
        """Whether a handler that crashes its process also ends the dispatcher."""

    def give(self, lane: QueueLane, messages: Sequence[BaseMessage]) -> list[Claim]:
        """Wraps newly received messages in claims."""

    def start(self, batches: Sequence[Batch]) -> None:
        """Runs the handler for each batch as soon as the concurrency limits allow. All batches
        belong to the same queue."""

    def report_starts(self) -> None:
        """Reports every handler start that the dispatcher does not know of yet."""

    def take_back(self, batches: Sequence[Batch]) -> list[Batch]:
        """Withdraws the batches that have not started, and returns them."""

    def time_out(self, batch: Batch) -> None:
        """Interrupts a handler that has exceeded its timeout."""

    def drain(self) -> None:
        """Let handlers see that the worker is shutting down."""

    def cut_off(self, batches: Sequence[Batch]) -> bool:
        """Asks running handlers to end at a shutdown. Returns False if none can be interrupted."""

    def children(self) -> Mapping[int, Sequence[Batch]]:
        """Returns the running batches of each child process, by process id."""

    @property
    def ending(self) -> bool:
        """Whether `kill` or `stop` is still waiting for a process to exit."""

    def kill(self) -> None:
        """End the handlers that still run, if that is possible."""

    def stop(self) -> None:
        """Shuts the executor down. No further batch will be started."""
