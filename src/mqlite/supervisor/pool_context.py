"""The objects that a `ChildPool` works with.

All pools use the same `SharedByPools`, and each pool has its own `ChildControl`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from mqlite.receiver.logins import LoginRefusalTracker
from mqlite.receiver.state import Batch
from mqlite.supervisor.child_selector import ChildSelector
from mqlite.supervisor.children import ChildHandle
from mqlite.supervisor.log_relay import LogRelay
from mqlite.supervisor.protocol import ToChild
from mqlite.supervisor.worker_losses import SuspectGate

_MAX_MESSAGES_TO_ISOLATE: Final = 10_000
"""How many messages are remembered as needing a process of their own."""

OrderedMessageSet = dict[tuple[str, int], None]
"""An ordered set of messages, each identified by its queue's name and its sequence number."""


class SharedByPools(NamedTuple):
    """The objects that all pools of a supervisor share."""

    messages_to_isolate: OrderedMessageSet
    """The messages that are suspected of crashing a child, or of forcing the supervisor to kill a
    child. Each such message now runs in a process of its own, where it cannot harm other jobs."""
    stop_worker: Callable[[bool], object]
    """Stops the worker at a handler's request. The argument is False if the handler called
    `workers.stop()`, and True if it called `workers.abandon()`. With `--processes`, this function
    does nothing, and only the handler's own child ends."""
    selector: ChildSelector
    """Lets one thread wait for all children to report the outcomes of their jobs."""
    log_relay: LogRelay
    """Passes the supervisor's log records to a child, which writes them."""
    login_refusals: LoginRefusalTracker
    """Tracks how long the database has been refusing the supervisor's credentials."""
    adopt_connection_settings: Callable[[Any], bool]
    """Makes the supervisor use a new child's database credentials. Returns False if that child uses
    another database."""
    first_start_duration_ms: int
    suspect_gate: SuspectGate
    """Keeps jobs apart that may have killed a whole worker."""

    def isolate_from_now_on(self, batch: Batch) -> None:
        """Adds the messages of one handler call to `messages_to_isolate`."""
        for claim in batch.claims:
            seq_number, _ = claim.lease
            self.messages_to_isolate[claim.queue, seq_number] = None
        # Keep only the newest entries.
        for oldest in [*self.messages_to_isolate][:-_MAX_MESSAGES_TO_ISOLATE]:
            self.messages_to_isolate.pop(oldest, None)

    def needs_isolation(self, batch: Batch) -> bool:
        for claim in batch.claims:
            seq_number, _ = claim.lease
            if (claim.queue, seq_number) in self.messages_to_isolate:
                return True
        return False


class ChildControl(Protocol):
    """Starts, checks and stops the child processes of one pool. The class `Monitor` implements
    this protocol."""

    children: list[ChildHandle]
    main_child: ChildHandle | None
    """The child that gets new work."""
    killing_for_shutdown: bool
    """Whether a shutdown has stopped waiting for the jobs, and has called `kill_busy_children`."""
    stopped: bool
    """Whether the pool has shut down. Its children are then told to exit, and no new child
    is started."""

    @property
    def is_waiting_for_exit(self) -> bool:
        """Whether a child that should exit is still alive. After a shutdown, every child should
        exit. After `kill_busy_children`, every child with work should exit."""

    @property
    def wake(self) -> Callable[[], None]:
        """A function that triggers a check of the child processes immediately."""

    def send(self, child: ChildHandle, frame: ToChild) -> None:
        """Sends a frame to the child, without blocking."""

    def retire(self, child: ChildHandle, reason: str, *, keep_work: bool = False) -> None:
        """Stops sending work to a child, so that it exits after its running jobs. Unless
        `keep_work` is set, the jobs that it has not started go to another child."""

    def update_receive_pause(self) -> None:
        """Stops receiving messages if the main child cannot take work, and resumes once it can."""

    def update_polling(self) -> None:
        """Chooses how the supervisor learns of the main child's finished jobs. While the child has
        a backlog, the supervisor polls shared memory, which costs less than being woken for each
        job."""

    def kill_busy_children(self) -> None:
        """Marks the children that still have work, so that the next check kills them."""
