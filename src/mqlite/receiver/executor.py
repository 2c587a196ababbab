"""The interface between a dispatcher, which claims and settles, and an executor, which runs handlers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from mqlite.api.messages import BaseMessage
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.lanes import QueueLane
from mqlite.receiver.outcomes import Outcome


class AttemptListener(Protocol):
    """What an executor reports to, from any thread."""

    def began(self, batch: Batch) -> bool:
        """A handler is about to be called; False if no message is left for it."""

    def ended(self, batch: Batch) -> bool:
        """Its attempt is over. If this returns True, `settle` follows."""

    def settle(self, batch: Batch, outcomes: Sequence[tuple[Claim, Outcome]]) -> None: ...

    def fail(self, error: BaseException) -> None:
        """Stop because of this."""


class Executor(Protocol):
    """Runs handlers: in this process (`LocalExecutor`), or in child processes (`mqlite.supervisor`)."""

    @property
    def dies_with_handlers(self) -> bool:
        """Whether a handler that crashes takes the dispatcher with it."""

    def give(self, lane: QueueLane, messages: Sequence[BaseMessage]) -> list[Claim]:
        """The claims of messages that were just received."""

    def start(self, batches: Sequence[Batch]) -> None:
        """Run the handler for each, as soon as the limits allow. They are of one lane."""

    def report_starts(self) -> None:
        """Make sure that the dispatcher knows of every handler that has begun."""

    def take_back(self, batches: Sequence[Batch]) -> list[Batch]:
        """Those of these that have not begun, and now never will."""

    def time_out(self, batch: Batch) -> None:
        """Its handler has taken too long."""

    def drain(self) -> None:
        """Let handlers see that the worker is shutting down."""

    def cut_off(self, batches: Sequence[Batch]) -> bool:
        """Ask running handlers to end, at a shutdown; returns whether they can be asked."""

    def children(self) -> Mapping[int, Sequence[Batch]]:
        """The batches of each child process, by its id."""

    @property
    def ending(self) -> bool:
        """Whether processes still exist that `kill` or `stop` is ending."""

    def kill(self) -> None:
        """End the handlers that still run, if that is possible."""

    def stop(self) -> None:
        """Nothing will be started any more."""
